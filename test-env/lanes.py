"""Runs the workspace's test programs side by side, for `test-env/test`. Cargo runs one program at a time, and most labs only wait.

Each lane runs one test at a time. A program's output is printed in one piece when the program has ended.
Usage: python3 test-env/lanes.py LANES
"""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

# Programs in test-env/tests that starve other labs on purpose, or need the whole machine. They run first, one after the other.
ALONE = {"connections", "lease", "stalls"}
# Programs there with labs that load a processor. They share one lane.
LOADS = {"health", "observers", "secret", "soak", "track"}
# Its tests have a clock of their own. With more lanes than processors they take the processor time that the labs leave.
SIMULATOR = "test-env/simulator"
LABS = "test-env"


@dataclass
class Program:
    package: str
    name: str
    source: str
    path: str

    def run(self, *arguments, before=(), threads=1):
        environment = dict(os.environ, RUST_TEST_THREADS=str(threads))
        environment["PATH"] = os.environ.get("TESTS_PATH", os.environ["PATH"])
        return subprocess.run(
            [*before, self.path, *arguments],
            cwd=self.package,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )

    def count(self):
        return self.run("--list").stdout.count(b": test\n")

    def test(self, **how):
        """Runs the tests and prints their output; returns the program's source file if one failed."""
        ended = self.run(**how)
        head = f"     Running {self.source} ({os.path.relpath(self.path)})\n"
        sys.stdout.buffer.write(head.encode() + ended.stdout)
        sys.stdout.buffer.flush()
        return [f"{self.source} (status {ended.returncode})"] if ended.returncode else []


def programs():
    """Builds the programs that `cargo test --workspace` would run."""
    build = ["cargo", "test", "--workspace", "--no-run", "--quiet", "--message-format=json-render-diagnostics"]
    built = subprocess.run(build, stdout=subprocess.PIPE, check=False)
    if built.returncode:
        sys.exit(built.returncode)
    for message in map(json.loads, built.stdout.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            package = os.path.relpath(os.path.dirname(message["manifest_path"]))
            target = message["target"]
            yield Program(package, target["name"], os.path.relpath(target["src_path"]), message["executable"])


def in_turn(programs, **how):
    return [failure for program in programs for failure in program.test(**how)]


def labs_named(programs, names):
    named = [program for program in programs if program.package == LABS and program.name in names]
    if unknown := names - {program.name for program in named}:
        sys.exit(f"{__file__} names test programs that do not exist: {', '.join(sorted(unknown))}")
    return named


def main(lanes):
    # Programs with many tests come first, so that no long one is left for the end.
    found = sorted(programs(), key=Program.count, reverse=True)
    alone, loads = labs_named(found, ALONE), labs_named(found, LOADS)
    simulator = [program for program in found if program.package == SIMULATOR]
    if lanes <= os.cpu_count():
        alone, simulator = alone + simulator, []
    failed = in_turn(alone, threads=2)
    with ThreadPoolExecutor(lanes) as labs, ThreadPoolExecutor(1) as idle:
        jobs = [idle.submit(in_turn, simulator, before=["chrt", "--idle", "0"], threads=os.cpu_count())]
        jobs.append(labs.submit(in_turn, loads))
        jobs += [labs.submit(program.test) for program in found if program not in alone + loads + simulator]
        failed += [failure for job in jobs for failure in job.result()]
    if failed:
        sys.exit("\n    ".join(["test programs that failed:", *failed]))


if __name__ == "__main__":
    # Ctrl-C ends this program at once, with the tests; labs are removed by their janitors.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    main(int(sys.argv[1]))
