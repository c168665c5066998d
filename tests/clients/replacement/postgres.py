"""PostgreSQL under Patroni."""

import json
import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

from processes import Process, attempt, free_port, get
from support import CONDA_BIN

# PostgreSQL does not run as root.
AS_NOBODY = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
# Patroni's lowest values. The leader key expires after `ttl` seconds.
TIMING = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9}


class Patroni(Process):
    def __init__(self, name: str, directory: Path, etcd3: dict[str, object]) -> None:
        super().__init__(name, directory, "/health")
        self.sql_port = free_port()
        home = directory / name
        self.data = home / "data"
        directory.chmod(0o755)
        home.mkdir()
        shutil.chown(home, "nobody")
        sql_address = f"127.0.0.1:{self.sql_port}"
        postgresql = {
            "listen": sql_address,
            "connect_address": sql_address,
            "data_dir": str(self.data),
            "bin_dir": str(CONDA_BIN),
            "pgpass": str(home / "pgpass"),
            "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "standby"}},
            "parameters": {"unix_socket_directories": ""},
            "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
            "basebackup": {"checkpoint": "fast"},
        }
        config = {
            "scope": "database",
            "name": name,
            "etcd3": etcd3,
            "restapi": {"listen": self.address, "connect_address": self.address},
            "bootstrap": {"dcs": TIMING, "initdb": ["no-sync"]},
            "postgresql": postgresql,
            "watchdog": {"mode": "off"},
        }
        (home / "patroni.yml").write_text(json.dumps(config))
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home)}
        self.command = [*AS_NOBODY, "env", "--chdir", str(home), str(CONDA_BIN / "patroni"), "patroni.yml"]

    def is_primary(self) -> bool:
        return get(self.port, "/primary") is not None

    def sql(self, statement: str) -> str | None:
        """Returns the output of the statement, or None if it fails."""
        server = f"host=127.0.0.1 port={self.sql_port} user=postgres connect_timeout=10"
        done = attempt(CONDA_BIN / "psql", "--no-psqlrc", "-At", "--command", statement, server)
        return done.stdout.strip() if done.returncode == 0 else None

    def crash(self) -> None:
        """Ends Patroni and PostgreSQL at once. The leader key stays until its lease expires."""
        self.kill()
        self.stop()

    def stop(self) -> None:
        """PostgreSQL is no child of Patroni, and outlives it after SIGKILL."""
        super().stop()
        pid_file = self.data / "postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            # The number is negative during initdb.
            os.kill(abs(int(pid_file.read_text().split()[0])), signal.SIGQUIT)
        pid_file.unlink(missing_ok=True)
