"""A Debian 12 guest with systemd and a polled NVMe disk. QEMU emulates it, without a network."""

import base64
import hashlib
import select
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

AGENT = Path(__file__).with_name("agent.sh")
PACKAGES = (
    "linux-image-cloud-amd64,systemd,systemd-sysv,udev,dbus,procps,sudo,xfsprogs,"
    "age,ca-certificates,cryptsetup,curl,iproute2"
)
AGENT_UNIT = """\
[Service]
ExecStart=/usr/local/bin/agent.sh
"""
KERNEL_FLAGS = [
    "root=/dev/vda rw console=ttyS0 quiet",
    "nvme.poll_queues=2",
    # These only save time. The kernel would distrust an emulated TSC, and read a much slower clock.
    "tsc=reliable mitigations=off systemd.mask=serial-getty@ttyS0.service",
]
# Emulation on a busy host is very slow.
WAIT_SECONDS = 600


def make_disk(image: Path, content: Path, size: str) -> None:
    subprocess.run(["mkfs.ext4", "-q", "-F", "-d", content, image, size], check=True)


def make_system(cache: Path) -> Path:
    """Returns a directory with the kernel, its initrd and the root disk. Later runs reuse it."""
    recipe = hashlib.sha256((PACKAGES + AGENT_UNIT + AGENT.read_text()).encode()).hexdigest()
    system = cache / f"system-{recipe[:12]}"
    if system.exists():
        return system
    partial = cache / "partial"
    shutil.rmtree(partial, ignore_errors=True)
    root = partial / "root"
    root.mkdir(parents=True)
    # In a namespace of its own, an interrupted debootstrap leaves no mounts behind.
    debootstrap = ["unshare", "--mount", "debootstrap", "--variant=minbase", f"--include={PACKAGES}"]
    subprocess.run([*debootstrap, "bookworm", str(root)], check=True)
    shutil.copy(AGENT, root / "usr/local/bin")
    units = root / "etc/systemd/system"
    (units / "agent.service").write_text(AGENT_UNIT)
    (units / "multi-user.target.wants/agent.service").symlink_to("../agent.service")
    (root / "etc/hostname").write_text("guest\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost guest\n")
    (root / "etc/resolv.conf").write_text("")
    for name in ["vmlinuz", "initrd.img"]:
        (file,) = (root / "boot").glob(f"{name}-*")
        shutil.move(file, partial / name)
    shutil.rmtree(root / "var/cache/apt")
    make_disk(partial / "root.img", root, "3G")
    shutil.rmtree(root)
    return partial.rename(system)


@dataclass
class Result:
    code: int
    output: str


class Guest:
    """A running guest. It sees `files` as /dev/vdb, and an empty disk as /dev/nvme0n1."""

    def __init__(self, system: Path, files: Path, directory: Path) -> None:
        self.console = directory / "console.log"
        make_disk(directory / "files.img", files, "2G")
        with (directory / "data.img").open("wb") as data:
            data.truncate(8 << 30)
        options = [
            ("-accel", "tcg"),
            ("-smp", "4"),
            ("-m", "1536"),
            ("-nic", "none"),
            ("-display", "none"),
            ("-serial", f"file:{self.console}"),
            ("-kernel", f"{system}/vmlinuz"),
            ("-initrd", f"{system}/initrd.img"),
            ("-append", " ".join(KERNEL_FLAGS)),
            ("-drive", f"file={system}/root.img,format=raw,if=virtio,snapshot=on"),
            ("-drive", f"file={directory}/files.img,format=raw,if=virtio,readonly=on"),
            ("-drive", f"file={directory}/data.img,format=raw,if=none,id=data,cache=unsafe"),
            ("-device", "nvme,drive=data,serial=data"),
            ("-device", "virtio-serial"),
            ("-chardev", "stdio,id=commands"),
            ("-device", "virtserialport,chardev=commands,name=commands"),
        ]
        command = ["qemu-system-x86_64", "-nodefaults", *(word for option in options for word in option)]
        self.qemu = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def close(self) -> None:
        self.qemu.kill()
        self.qemu.wait()

    def read_line(self, seconds: int) -> str:
        assert self.qemu.stdout
        is_readable = select.select([self.qemu.stdout], [], [], seconds)[0]
        line: str = self.qemu.stdout.readline() if is_readable else ""
        assert line, f"the guest does not answer; its console:\n{self.console.read_text(errors='replace')}"
        return line.rstrip("\n")

    def wait_for_boot(self) -> None:
        """Waits until the guest takes commands. Other services may still be starting."""
        assert self.read_line(WAIT_SECONDS) == "booted"

    def attempt(self, command: str, seconds: int = WAIT_SECONDS) -> Result:
        """Runs a shell command as root. Its exit code is 124 if it has not ended in time."""
        assert self.qemu.stdin
        print(f"{time.strftime('%T')} $ {command}", flush=True)
        print(seconds, base64.b64encode(command.encode()).decode(), file=self.qemu.stdin, flush=True)
        code, output = self.read_line(seconds + 60).split(" ")
        result = Result(int(code), base64.b64decode(output).decode(errors="replace").strip())
        print(f"{result.output}\n[exit code {result.code}]", flush=True)
        return result

    def run(self, command: str, seconds: int = WAIT_SECONDS) -> str:
        """Returns the output of a command that must succeed."""
        result = self.attempt(command, seconds)
        assert result.code == 0, f"{command}: exit code {result.code}\n{result.output}"
        return result.output

    def wait_until(self, command: str) -> None:
        """Repeats a command until it succeeds."""
        self.run(f"until {command}; do sleep 2; done")

    def reboot(self) -> None:
        # The delay lets the agent answer.
        self.run("systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self.wait_for_boot()
