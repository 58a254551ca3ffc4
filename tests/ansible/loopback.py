"""A cluster without Kubernetes on loopback: real members and daemons with TLS, on files."""

import json
import socket
import subprocess
from pathlib import Path
from typing import Any

from waiting import eventually


def free_port(host: str) -> int:
    with socket.socket() as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])


class Loopback:
    """Machine N has the address 127.0.32.N, the daemon `nN`, and perhaps member N. No node is registered."""

    def __init__(self, programs: Path, folder: Path, members: int, nodes: int, *member_flags: str) -> None:
        self.programs, self.folder, self.config = programs, folder, folder / "cli.toml"
        self._commands: dict[str, list[str]] = {}
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self.certificates("init", "--cluster=test")
        apis = {n: self.socket(n) for n in range(1, members + 1)}
        peers = {n: self.socket(n) for n in apis}
        for n in apis:
            self._commands[f"member-{n}"] = [
                str(programs / "basalt-control"),
                *self._own("member", str(n), n),
                *(f"--member-id={n}", "--cluster-name=test", f"--bootstrap={str(n == 1).lower()}"),
                *(f"--api-listen={apis[n]}", f"--peer-listen={peers[n]}", *member_flags),
                "--peers=" + ",".join(f"{id}={address}" for id, address in peers.items()),
                "--api-peers=" + ",".join(f"{id}={address}" for id, address in apis.items()),
            ]
        for n in range(1, nodes + 1):
            self._commands[f"node-n{n}"] = [
                *(str(programs / "basaltd"), "node", f"--node=n{n}", "--no-pin=true"),
                *self._own("node", f"n{n}", n),
                *("--control=" + ",".join(apis.values()), f"--vhost-dir={folder}/v{n}"),
            ]
        files = self._issue("cli", "test", 1)
        lines = {"control": list(apis.values()), **files}
        self.config.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in lines.items()))
        self._members = members

    def __enter__(self) -> "Loopback":
        try:
            for name in self._commands:
                self.start(name)
            eventually("all members vote", self._all_vote)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name, process in self._running.items():
            process.kill()
            process.wait()
            print(f"--- {name}\n{(self.folder / f'{name}.log').read_text()[-2000:]}")

    def start(self, name: str) -> None:
        with (self.folder / f"{name}.log").open("a") as log:
            self._running[name] = subprocess.Popen(self._commands[name], stdout=log, stderr=log)

    def stop(self, name: str) -> None:
        self._running[name].terminate()
        self._running.pop(name).wait(120)

    def socket(self, machine: int) -> str:
        """Returns a free address of a machine."""
        return f"127.0.32.{machine}:{free_port(f'127.0.32.{machine}')}"

    def disk(self, name: str) -> str:
        """Returns a new blank disk."""
        with (self.folder / name).open("xb") as file:
            file.truncate(256 << 20)
        return str(self.folder / name)

    def register(self, machine: int) -> None:
        listeners = json.dumps({"listeners": [{"name": "tcp", "bind": self.socket(machine)}]})
        flags = (
            f"--address=127.0.32.{machine}",
            f"--disk={self.disk(f'{machine}.img')}",
            f"--spec={listeners}",
        )
        self.ask("create", "node", f"n{machine}", *flags, "--wait")

    def certificates(self, *words: str) -> None:
        command = [str(self.programs / "basalt-certificates"), *words, f"--dir={self.folder}/ca"]
        subprocess.run(command, check=True, capture_output=True)

    def ask(self, *words: str, input: str = "") -> Any:
        """Runs a command that must succeed, and returns its JSON."""
        done = self._run(words, input)
        assert done.returncode == 0, f"{words}: {done.stderr}"
        return json.loads(done.stdout)

    def refusal(self, *words: str, input: str = "") -> str:
        """Runs a command that must fail, and returns its message."""
        done = self._run(words, input)
        assert done.returncode == 1, f"{words}: {done.stdout}{done.stderr}"
        return done.stderr

    def _run(self, words: tuple[str, ...], input: str) -> "subprocess.CompletedProcess[str]":
        command = [str(self.programs / "kubectl-basalt"), f"--config={self.config}", "-ojson"]
        # The default deadline is too short for an election on a busy machine.
        command += ["--deadline-s=120", *words]
        return subprocess.run(command, input=input, capture_output=True, text=True, check=False, timeout=600)

    def _all_vote(self) -> bool:
        done = self._run(("members",), "")
        members = json.loads(done.stdout)["members"] if done.returncode == 0 else []
        return sum(member["role"] in ("Leader", "Voter") for member in members) == self._members

    def _issue(self, role: str, name: str, machine: int) -> dict[str, str]:
        self.certificates("issue", f"{role}:{name}", f"--address=127.0.32.{machine}")
        files = {"tls-ca": "ca.crt", "tls-cert": "tls.crt", "tls-key": "tls.key"}
        return {key: f"{self.folder}/ca/{role}-{name}/{file}" for key, file in files.items()}

    def _own(self, role: str, name: str, machine: int) -> list[str]:
        files = [f"--{key}={path}" for key, path in self._issue(role, name, machine).items()]
        return [*files, f"--data-dir={self.folder}/{role}-{name}", "--metrics-listen=127.0.0.1:0"]
