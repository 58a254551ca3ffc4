"""Sends the chart from the controller to the host that runs Helm, as one archive."""

from __future__ import annotations

import tarfile
import tempfile
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleActionFail
from ansible.plugins.action import ActionBase


class ActionModule(ActionBase):
    TRANSFERS_FILES = True

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        shell = self._connection._shell
        try:
            chart = Path(self._task.args["chart"]).expanduser()
            if not (chart.is_file() or (chart / "Chart.yaml").is_file()):
                raise AnsibleActionFail(
                    f"{chart} is neither a chart's folder nor its package: correct basalt_chart"
                )
            remote = shell.join_path(shell.tmpdir, "chart.tgz")
            with tempfile.NamedTemporaryFile() as package:
                if chart.is_dir():
                    with tarfile.open(package.name, "w:gz", dereference=True) as archive:
                        archive.add(chart, "basalt")
                self._transfer_file(package.name if chart.is_dir() else str(chart), remote)
            self._fixup_perms2((shell.tmpdir, remote))
            arguments = {**self._task.args, "chart": remote}
            result: dict[str, Any] = self._execute_module(module_args=arguments, task_vars=task_vars)
            return result
        finally:
            self._remove_tmp_path(shell.tmpdir)
