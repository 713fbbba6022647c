"""A client that keeps writing while a test does something else."""

import threading

from expectations import Fatal, Fault, expect, same, value

# In seconds. Without a pause, the writer would take the processors from the servers.
PAUSE = 0.02


def row(number):
    key = f"written{number:06}"
    return key, value(key)


def rows(count):
    return dict(map(row, range(count)))


class Writer:
    """Writes one row after the other, inside a `with` statement.

    It repeats `write(number, key, text)` until that raises no fault. So the acknowledged rows are
    the first `count`, and at most one more may have been committed.
    """

    def __init__(self, lab, write):
        self.lab = lab
        self.write = write
        self.count = 0
        self.fault = None
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.thread.join()

    def run(self):
        while not self.stopping.wait(PAUSE):
            try:
                self.write(self.count, *row(self.count))
                self.count += 1
            except Fault as fault:
                self.fault = fault
                if isinstance(fault, Fatal):
                    return

    def advance(self):
        """Waits until some more writes are acknowledged."""
        target = self.count + 6

        def require_progress():
            if not self.thread.is_alive():
                raise Fatal(f"the writer has failed: {self.fault}")
            expect(self.count >= target, f"the last fault was: {self.fault}")

        self.lab.retry("more writes are acknowledged", require_progress)

    def during(self, action):
        """Runs an action, and returns the `Moment` at which it has taken effect."""
        acknowledged = self.count
        action()
        return Moment(acknowledged, self.count + 1)


class Moment:
    """A time by which the writer had committed at least `least` rows, and at most `most`."""

    def __init__(self, least, most):
        self.least = least
        self.most = most

    def compare(self, what, found, other_rows):
        possible = {key: text for key, text in rows(self.most).items() if key in found}
        same(what, found, other_rows | rows(self.least) | possible)
