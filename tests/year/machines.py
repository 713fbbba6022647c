"""Machines of a test cluster. Each has a network namespace, an ext4 disk and a name."""

import os
import signal
from pathlib import Path

from harness import Process, add_host, eventually, on_host, run, signal_all

INODES = 6144


class Machine:
    def __init__(self, number):
        self.number = number
        self.name = f"sdw{number}"
        self.agent = None
        self.disk = Path.cwd() / self.name

        add_host(self.name)
        run(f"""n={self.name}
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
        run(on_host(self.name, line))

    def boot(self):
        agent = [os.path.abspath("bin/outrigger"), "agent", "--config", f"{self.name}.toml"]
        self.agent = Process.listening(on_host(self.name, agent), f"{self.name}.log")

    def signal_all(self, how):
        pids = run(f"ip netns pids {self.name}").split()
        signal_all(map(int, pids), how)
        return pids

    def power_off(self):
        """Kills every process. The page cache survives; tests/power_cut.sh loses it."""
        eventually("its processes exit", lambda: not self.signal_all(signal.SIGKILL))
        self.agent.wait()

    def erase(self):
        run(f"rm -rf {self.disk}/*")

    def discard(self):
        run(f"umount -l {self.name}; ip netns del {self.name}")
