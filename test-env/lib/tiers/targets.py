#!/usr/bin/env python3
"""Tells from the source code which of cargo's targets can have a test whose name contains a filter.

A test's name consists of the names of its modules and of its function. A target that lacks a part of the filter has no
matching test, and need not be compiled.
"""

import argparse
import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

MODULE = re.compile(r"\bmod (\w+)")
MODULE_IN_FILE = re.compile(r"\bmod \w+;")
TEST_FUNCTION = re.compile(r"#\[(?:tokio::)?test\b.*?\bfn (\w+)", re.DOTALL)
NAMED_BY_MACRO = re.compile(r"\b(?:mod|fn) \$")
WORD = re.compile(r"\w+")


@dataclass
class Target:
    binary_id: str
    cargo_option: str
    names: set[str]

    def can_match(self, name_filter: str) -> bool:
        parts = re.split(":+", name_filter)
        if len(parts) == 1:
            return any(name_filter in name for name in self.names)

        first, *middle, last = parts
        has_first = any(name.endswith(first) for name in self.names)
        has_last = any(name.startswith(last) for name in self.names)
        return has_first and has_last and self.names.issuperset(middle)


def source_files(root_file: Path) -> list[Path]:
    """Returns the files of the target with this root, and possibly more."""
    if MODULE_IN_FILE.search(root_file.read_text()):
        return list(root_file.parent.rglob("*.rs"))
    return [root_file]


def names_in(files: list[Path]) -> set[str]:
    """Returns the names of the modules and tests in these files, and possibly more."""
    sources = {path: path.read_text() for path in files}
    macro_directories = {path.parent for path, text in sources.items() if "test]" in text and NAMED_BY_MACRO.search(text)}

    names: set[str] = set()
    for path, text in sources.items():
        if macro_directories.intersection(path.parents):
            names.update(WORD.findall(text))
        else:
            names.update(MODULE.findall(text), TEST_FUNCTION.findall(text))
    return names


def test_targets() -> list[Target]:
    metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"])

    targets = []
    for package in json.loads(metadata)["packages"]:
        for target in package["targets"]:
            if not target["test"]:
                continue
            kind, name = target["kind"][0], target["name"]
            suffix = {"lib": "", "bin": f"::bin/{name}", "test": f"::{name}"}[kind]
            # Selecting one library needs --package, which resolves other features and so compiles everything again.
            cargo_option = "--lib" if kind == "lib" else f"--{kind}={name}"
            names = names_in(source_files(Path(target["src_path"])))
            targets.append(Target(package["name"] + suffix, cargo_option, names))
    return targets


def check(targets: list[Target]) -> None:
    by_id = {target.binary_id: target for target in targets}
    tests = [line.split() for line in sys.stdin]
    missed = [name for binary_id, name in tests if not by_id[binary_id].can_match(name)]
    if missed:
        sys.exit(f"{sys.argv[0]} cannot find these tests in the source, so a filter would skip them: {' '.join(missed)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help="print cargo's options for the targets that can match one of these")
    parser.add_argument("--check", action="store_true", help="fail unless each 'BINARY NAME' on standard input is found")
    arguments = parser.parse_args()

    targets = test_targets()
    if arguments.check:
        check(targets)

    options = {target.cargo_option for target in targets if any(map(target.can_match, arguments.filters))}
    for option in sorted(options):
        print(option)


if __name__ == "__main__":
    main()
