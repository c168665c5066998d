"""What only a real kernel, a real systemd and a polled disk can show."""

import json

from cluster import UNIT, Cluster, commands_of


def journal(cluster: Cluster, priority: str) -> str:
    """The entries of the node's newest process, with this priority or a higher one."""
    match = f"_SYSTEMD_INVOCATION_ID={cluster.property('InvocationID')}"
    return cluster.guest.run(f"journalctl --sync; journalctl -o cat -p {priority} {match}")


def iowait_share(cluster: Cluster) -> float:
    """The part of the CPUs' idle time that counts as iowait, during ten seconds."""
    lines = cluster.guest.run("head -1 /proc/stat; sleep 10; head -1 /proc/stat").splitlines()
    before, after = ([int(ticks) for ticks in line.split()[4:6]] for line in lines)
    idle, iowait = after[0] - before[0], after[1] - before[1]
    return iowait / (idle + iowait)


def test_every_command_of_the_installation_succeeds(cluster: Cluster) -> None:
    assert any("kvserver tune" in command for command in cluster.results)
    assert {command: result for command, result in cluster.results.items() if result.code != 0} == {}


def test_an_idle_node_shows_iowait_as_tune_and_the_manual_say(cluster: Cluster, manual: str) -> None:
    guest = cluster.guest
    assert any(iowait_share(cluster) > 0.5 for _ in range(6)), "no iowait: update the manual"
    (tune,) = [result for command, result in cluster.results.items() if "kvserver tune" in command]
    assert "iowait" in tune.output and "iowait" in manual

    guest.run("cp /etc/distribkv/profile.toml /run; echo 'io = \"epoll\"' >>/etc/distribkv/profile.toml")
    try:
        guest.run(f"systemctl restart {UNIT}")
        assert any(iowait_share(cluster) < 0.1 for _ in range(6))
    finally:
        guest.run(f"systemctl stop {UNIT}; cp /run/profile.toml /etc/distribkv")


def test_a_crash_leaves_no_core_file(cluster: Cluster) -> None:
    guest = cluster.guest
    assert guest.run("cat /proc/sys/kernel/core_pattern") == "core"
    process = cluster.property("MainPID")
    guest.run(f"kill -ABRT {process}")
    guest.wait_until(f"[ ! -d /proc/{process} ]")
    assert guest.run("find /var/lib/distribkv -name 'core*' -print -delete") == ""
    cluster.wait_for_status("kvserver ready")


def test_the_journal_has_the_priorities_of_warnings_and_exits(cluster: Cluster) -> None:
    guest = cluster.guest
    guest.run(f"systemctl stop {UNIT}; cp /etc/distribkv/cluster.toml /run")
    try:
        guest.run("echo 'tls_typo = 1' >>/etc/distribkv/cluster.toml")
        assert guest.attempt(f"systemctl start {UNIT}").code == 1
        assert cluster.property("ExecMainStatus") == "2"
        assert cluster.property("ActiveState") == "failed", "a restart would only repeat the error"
        assert "tls_typo" in journal(cluster, "err")
    finally:
        guest.run("cp /run/cluster.toml /etc/distribkv")

    guest.run(f"systemctl start {UNIT}")
    entries = [json.loads(line) for line in journal(cluster, "warning").splitlines()]
    assert any("loopback address" in entry["fields"]["message"] for entry in entries)
    assert {entry["level"] for entry in entries} <= {"WARN", "ERROR"}


def test_the_archiver_stores_a_snapshot_in_its_sandbox(cluster: Cluster, manual: str) -> None:
    guest, unit = cluster.guest, "distribkv-archive"
    try:
        # The settings name this cluster already. The later commands set up encryption.
        for command in commands_of(manual, "Install the archiver")[:5]:
            guest.run(f"cd /mnt; export SUDO_EDITOR=true; {command}")
        guest.wait_until(f"journalctl -o cat -u {unit} | grep 'stored a snapshot'")
        assert cluster.property("LimitCORE", unit) == "0"
        guest.run("echo ARCHIVE_FLAGS=--all-keyspaces --listen-metrics=nowhere >>/etc/distribkv/archive.env")
        guest.run(f"systemctl restart {unit}")
        guest.wait_until(f"journalctl -o cat -p err -u {unit} | grep '^kvctl: .*nowhere'")
    finally:
        guest.run(f"systemctl disable --now {unit}; systemctl reset-failed")


def test_a_boot_finishes_without_a_quorum_and_a_restart_waits_for_one(cluster: Cluster) -> None:
    guest = cluster.guest
    guest.reboot()
    cluster.wait_for_status("kvserver waiting")
    assert guest.run("systemctl is-system-running --wait", seconds=120) == "running"

    assert guest.attempt(f"systemctl restart {UNIT}", seconds=30).code == 124, "it must wait"
    cluster.wait_for_status("kvserver waiting")
    cluster.start()
    guest.wait_until(f"systemctl is-active {UNIT}")
    guest.run(f"systemctl restart {UNIT}")
    assert cluster.property("StatusText").startswith("kvserver ready")


def test_a_node_restarts_on_a_polled_disk(installed: Cluster) -> None:
    """One node runs alone, because large values overload three emulated ones."""
    guest, data = installed.guest, "/var/lib/distribkv/alone"
    assert guest.run("cat /sys/block/nvme0n1/queue/io_poll") == "1"
    guest.attempt(f"systemctl stop {UNIT} peer-2 peer-3")
    # This exceeds the largest request of the disk, as the reads of a start do.
    guest.run("head -c 900000 /dev/urandom >/run/value")
    node = f"kvserver --data-dir {data} --profile dev --io io_uring --election-timeout-ms 10000"
    for request in ["put large - </run/value", "get large | cmp - /run/value"]:
        try:
            guest.run(f"systemd-run --collect --unit alone -p Type=notify -p TimeoutStartSec=300 {node}")
            guest.run(f"kvctl --endpoints localhost:10001 --timeout 120s {request}")
        finally:
            guest.attempt("systemctl stop alone")
    guest.run(f"kvserver verify --data-dir {data}; rm -r {data}")
