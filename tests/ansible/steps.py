"""Plugin of pytest for `cargo xtask test`: chooses a step's tests, and prints results as xtask reads them."""

from collections.abc import Generator

import pytest

# xtask/src/test/results.rs reads the lines of tests, and the last line.
_failed: set[str] = set()
_seconds: dict[str, float] = {}


def step_of(test: str) -> str:
    if "nightly" not in test:
        return "quick"
    if "test_release_nightly.py" in test:
        return "release"
    # These need the three Kubernetes nodes, and so the whole machine.
    return "kubernetes" if "test_kubernetes" in test.partition("::")[0] else "long"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--step", choices=["quick", "long", "kubernetes", "release"], help="run the tests of this step"
    )
    parser.addoption("--name", action="append", default=[], help="run the tests whose names contain this")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    step, names = config.getoption("step"), config.getoption("name") or [""]
    items[:] = [
        item
        for item in items
        if step in (None, step_of(item.nodeid)) and any(name in item.nodeid for name in names)
    ]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _seconds[report.nodeid] = _seconds.get(report.nodeid, 0) + report.duration
    # A test that is skipped has shown nothing.
    if not report.passed:
        _failed.add(report.nodeid)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if not item.config.getoption("step"):
        return (yield)
    name = item.nodeid.removeprefix("tests/ansible/")
    print(f"\ntest {name} ...", flush=True)
    try:
        result = yield
    except KeyboardInterrupt:
        _failed.add(item.nodeid)
        raise
    verdict = "FAILED" if item.nodeid in _failed else "ok"
    print(f"\ntest {name} ... {verdict} ({_seconds[item.nodeid]:.1f} s)", flush=True)
    return result


def pytest_sessionfinish(session: pytest.Session) -> None:
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("name"):
        session.exitstatus = pytest.ExitCode.OK


def pytest_unconfigure(config: pytest.Config) -> None:
    if config.getoption("step"):
        print(f"{len(_seconds.keys() - _failed)} passed, {len(_failed)} failed")
