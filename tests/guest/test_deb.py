"""The life of the Debian package in a guest. The tests build on each other. `.ci/long deb` runs them."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from guest import Guest, make_system
from stranger import CONNECT_HOSTS, PLANTING, SECRET, Stranger

TOP = Path(__file__).parents[2]
DOC = "/usr/share/doc/distribkv"
UNIT = "distribkv@1"
INSTALL = "cd /tmp/distribkv-*; tuning/host/install.sh"
INSTALL_DEB = "dpkg --install /mnt/distribkv_*.deb"
SETTINGS = "/etc/distribkv/cluster.toml"
PLAIN_KVCTL = "kvctl --endpoints kv1.example:10001 --timeout 120s"
KVCTL = f"{PLAIN_KVCTL} --cacert /root/certs/ca.crt --cert /root/certs/root.crt --key /root/certs/root.key"
# Installs the package's settings for one node. The emulated CPUs stall for seconds.
CONFIGURE = rf"""
install -D -m 644 /usr/share/distribkv/three-nodes.toml {SETTINGS}
sed -i 's/, "kv[23].example:10001"//g' {SETTINGS}
sed -i 's/^shards.*/shards = 2\nelection_timeout_ms = 10000\nheartbeat_ms = 1000/' {SETTINGS}
"""
# The settings of the earlier release had no certificates.
REMOVE_TLS = f"sed -i '/cert\\|_file/d' {SETTINGS}"


def make_earlier_package(package: Path, server: Path, directory: Path, output: Path) -> None:
    """Gives the package the programs of the earlier release, and a lower version."""
    subprocess.run(["dpkg-deb", "--raw-extract", package, directory], check=True)
    for name in ["kvserver", "kvctl"]:
        subprocess.run(["strip", "-o", directory / "usr/bin" / name, server.with_name(name)], check=True)
    control = directory / "DEBIAN/control"
    control.write_text(re.sub(r"(?m)^Version: .*", r"\g<0>~earlier", control.read_text()))
    subprocess.run(["dpkg-deb", "-Znone", "--build", directory, output], check=True)


@pytest.fixture(scope="module")
def guest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guest]:
    directory = tmp_path_factory.mktemp("deb")
    files = shutil.copytree(Path(os.environ["PACKAGES"]), directory / "files")
    (package,) = files.glob("*.deb")
    server = Path(os.environ["EARLIER_KVSERVER"])
    make_earlier_package(package, server, directory / "earlier", files / "earlier.deb")
    shutil.copy(TOP / "tests/smoke/run_page.sh", files)
    with closing(Guest(make_system(Path(os.environ["GUEST_CACHE"])), files, directory)) as guest:
        guest.wait_for_boot()
        guest.run("mount -o ro /dev/vdb /mnt; systemctl is-system-running --wait")
        guest.run(CONNECT_HOSTS)
        yield guest
    shutil.rmtree(directory)


def main_process(guest: Guest) -> str:
    return guest.run(f"systemctl show --value -p MainPID {UNIT}")


def running_version(guest: Guest) -> str:
    return guest.run(f"/proc/{main_process(guest)}/exe --version")


def test_an_installation_starts_nothing_and_its_unit_works(guest: Guest) -> None:
    guest.run("dpkg --install /mnt/earlier.deb")
    assert guest.run("systemctl list-units --no-legend 'distribkv*'") == ""
    guest.run(CONFIGURE + REMOVE_TLS)
    guest.run(f"install -m 644 {DOC}/tuning/dev.toml /etc/distribkv/profile.toml")
    guest.run(f"systemctl enable --now {UNIT}; {PLAIN_KVCTL} put greeting hello")
    assert guest.run("stat -c %U:%a /var/lib/distribkv") == "distribkv:700"


def test_a_refused_upgrade_names_the_remedy_and_keeps_a_server_that_starts(guest: Guest) -> None:
    for command in PLANTING:
        guest.run(f"{PLAIN_KVCTL} {command}")
    # The stranger's attempts succeed while the node is open.
    assert SECRET in Stranger(guest).attempt(f"{PLAIN_KVCTL} scan").output
    leaks = Stranger(guest).leaks_of_pages("http://kv1.example:10001", "")
    assert f"{SECRET}-tenant" in leaks and '"kvs"' in leaks
    process, earlier = main_process(guest), running_version(guest)
    refused = guest.attempt(INSTALL_DEB)
    assert refused.code != 0 and main_process(guest) == process
    for part in [f"{UNIT}.service would not start", "--insecure", "dpkg --configure distribkv"]:
        assert part in refused.output
    guest.run(f"systemctl restart {UNIT}")
    assert running_version(guest) == earlier

    # A stopped node counts too, because a boot would start it.
    guest.run(f"systemctl stop {UNIT}")
    assert guest.attempt(INSTALL_DEB).code != 0
    guest.run(f"systemctl start {UNIT}")
    assert running_version(guest) == earlier


def test_an_upgrade_leaves_the_restart_to_the_operator(guest: Guest) -> None:
    process, earlier = main_process(guest), running_version(guest)
    drop_in = f"/etc/systemd/system/{UNIT}.service.d/open.conf"
    guest.run(rf"printf '[Service]\nEnvironment=DISTRIBKV_INSECURE=1\n' | install -D /dev/stdin {drop_in}")
    assert "Restart them" in guest.run("dpkg --configure distribkv")
    assert main_process(guest) == process
    assert guest.run("ls /usr/bin/kvserver*; find /run -name 'kvserver-dry-run*'") == "/usr/bin/kvserver"
    guest.run(f"systemctl restart {UNIT}")
    assert running_version(guest) == guest.run("kvserver --version") != earlier
    assert guest.run(f"{PLAIN_KVCTL} get greeting") == "hello"
    guest.run(f"rm -r {Path(drop_in).parent}")


def test_the_settings_of_the_package_give_a_stranger_nothing(guest: Guest) -> None:
    guest.run(CONFIGURE + "kvctl cert create --dir /root/certs --node kv1.example --client root")
    # The check has the permissions of the node.
    check = "/usr/share/distribkv/check-settings.sh /usr/bin/kvserver"
    guest.run("cp /root/certs/kv1.example/* /etc/distribkv")
    assert "node.key: Permission denied" in guest.attempt(check).output
    guest.run(f"install -m 640 -g distribkv -t /etc/distribkv /root/certs/kv1.example/*; {check}")

    guest.run(f"systemctl restart {UNIT}")
    assert guest.run(f"{KVCTL} get greeting") == "hello"
    Stranger(guest).assert_gets_nothing([10001, 10009], "requires a client certificate")
    Stranger(guest).assert_gets_no_link()


def test_the_package_has_units_completions_and_man_pages(guest: Guest) -> None:
    assert guest.run("dpkg --verify distribkv") == ""
    units = "distribkv-archive.service distribkv-mirror@etcd.service"
    assert guest.run(f"systemd-analyze verify --man=no {units}") == ""
    complete = "COMP_WORDS=(kvctl keyspace cre) COMP_CWORD=2; _kvctl kvctl cre keyspace; echo $COMPREPLY"
    assert guest.run(f"source /usr/share/bash-completion/completions/kvctl; {complete}") == "create"
    for page, flag in [("kvserver", "peers"), ("kvserver-local", "nodes"), ("kvctl-keyspace-create", "port")]:
        assert rf"\-\-{flag}" in guest.run(f"zcat /usr/share/man/man1/{page}.1.gz")


def test_a_removal_stops_the_node_and_keeps_its_data(guest: Guest) -> None:
    process = main_process(guest)
    guest.run("dpkg --remove distribkv")
    guest.run(f"test ! -e /proc/{process} -a ! -e /usr/bin/kvserver -a ! -e {DOC}")
    assert "keeping /var/lib/distribkv" in guest.run("dpkg --purge distribkv")
    assert guest.run("find /etc/systemd /lib/systemd -name 'distribkv*'") == ""

    guest.run(f"{INSTALL_DEB}; systemctl start {UNIT}")
    assert guest.run(f"{KVCTL} get greeting") == "hello"


def test_the_tutorial_needs_only_the_package(guest: Guest) -> None:
    guest.run(f"systemctl stop {UNIT}; useradd --create-home reader")
    guest.run(f"su - reader -c '/mnt/run_page.sh {DOC}/tuning/tutorial.md /usr/bin'", seconds=1200)


def test_the_tarball_serves_the_same_data(guest: Guest) -> None:
    guest.run("dpkg --purge distribkv")
    guest.run(f"tar -xf /mnt/distribkv-*64.tar.gz -C /tmp; {INSTALL} bin")
    guest.run(f"systemctl start {UNIT}")
    assert guest.run(f"readlink /proc/{main_process(guest)}/exe") == "/usr/local/bin/kvserver"
    assert guest.run(f"{KVCTL} get greeting") == "hello"


def test_the_tarball_replaces_nothing_if_a_node_would_not_start(guest: Guest) -> None:
    before = guest.run("ls -i /usr/local/bin")
    guest.run(REMOVE_TLS)
    try:
        refused = guest.attempt(f"{INSTALL} bin")
    finally:
        guest.run(CONFIGURE)
    assert refused.code == 2 and "--insecure" in refused.output
    assert guest.run("ls -i /usr/local/bin") == before


def test_another_installation_keeps_an_edited_unit_and_programs_that_work(guest: Guest) -> None:
    unit = "/etc/systemd/system/distribkv@.service"
    guest.run(f"echo '# edited' >>{unit}")
    assert f"{unit}.old" in guest.run(f"{INSTALL} bin 2>&1")
    guest.run(f"grep -q edited {unit}.old && ! grep -q edited {unit}")

    guest.run("mkdir /tmp/broken; for name in kvserver kvctl; do install /bin/false /tmp/broken/$name; done")
    assert guest.attempt(f"{INSTALL} /tmp/broken").code == 2
    assert guest.run("kvserver -V").startswith("distribkv ")


@pytest.mark.parametrize("existing", ["groupadd --system", "useradd --system --no-user-group"])
@pytest.mark.parametrize("install", [INSTALL_DEB, f"{INSTALL} bin"])
def test_an_installation_adds_the_missing_user_or_group(guest: Guest, install: str, existing: str) -> None:
    guest.run("systemctl stop 'distribkv*'; tar -xf /mnt/distribkv-*64.tar.gz -C /tmp")
    guest.attempt("userdel distribkv")
    guest.attempt("groupdel distribkv")
    guest.run(f"{existing} distribkv")
    guest.run(install)
    assert guest.run("systemd-run --quiet --pipe --uid distribkv --gid distribkv id -gn") == "distribkv"
