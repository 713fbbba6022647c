"""Machines of a test cluster. Each has a network namespace, an ext4 disk and a name."""

import contextlib
import os
import signal
import subprocess
import time
from pathlib import Path

INODES = 6144


def shell(line):
    done = subprocess.run(["bash", "-ec", line], capture_output=True, text=True)
    assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
    return done.stdout


def wait_until(what, holds, seconds=90):
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, f"not within {seconds} s: {what}"
        time.sleep(0.1)


class Machine:
    def __init__(self, number):
        self.number, self.name, self.agent = number, f"sdw{number}", None
        self.disk = Path.cwd() / self.name
        shell(f"""n={self.name}
            ip netns add $n; ip link add $n type veth peer name eth0 netns $n
            ip link set $n master switch up; ip -n $n link set lo up; ip -n $n link set eth0 up
            mkdir $n; truncate -s 3G $n.img; mkfs.ext4 -qm0 -N {INODES} $n.img
            mount -o loop $n.img $n; rm $n.img""")
        Path(f"{self.name}.toml").write_text(
            f'data_dir = "{self.disk}/agent"\nlisten = "0.0.0.0:7070"\n'
            f'tls = "{Path.cwd()}/tls/host-{self.name}"\n')
        self.set_subnet(0)

    def set_subnet(self, subnet):
        self.address = f"10.77.{subnet}.{self.number}"
        self.run(f"ip -4 addr flush eth0; ip addr add {self.address}/16 dev eth0")

    def run(self, line):
        shell(f"ip netns exec {self.name} bash -ec '{line}'")

    def boot(self):
        agent = [os.path.abspath("bin/outrigger"), "agent", "--config", f"{self.name}.toml"]
        with open(f"{self.name}.log", "a") as log:
            self.agent = subprocess.Popen(["nsenter", f"--net=/run/netns/{self.name}", *agent],
                                          stdout=subprocess.PIPE, stderr=log)
        assert self.agent.stdout.readline(), f"the agent of {self.name} did not start"

    def stop_agent(self, how):
        self.agent.send_signal(how)
        self.agent.wait(90)

    def signal_all(self, how):
        pids = shell(f"ip netns pids {self.name}").split()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), how)
        return pids

    def power_off(self):
        """Kills every process. The page cache survives; tests/power_cut.sh loses it."""
        wait_until("its processes exit", lambda: not self.signal_all(signal.SIGKILL))
        self.agent.wait()

    def erase(self):
        shell(f"rm -rf {self.disk}/*")

    def discard(self):
        shell(f"umount -l {self.name}; ip netns del {self.name}")
