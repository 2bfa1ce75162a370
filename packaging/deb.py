#!/usr/bin/env python3
"""Builds the Debian package from a binary and the description in agent/Cargo.toml, and prints its path."""

import argparse
import gzip
import hashlib
import os
import pathlib
import shutil
import subprocess
import tempfile
import tomllib
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parent.parent
AGENT = ROOT / "agent"


def generate(directory: pathlib.Path, binary: pathlib.Path, emulator: list[str]) -> None:
    """Creates the assets whose paths start with `generated/`."""
    directory.mkdir()
    shutil.copy(binary, directory / "onemac")
    onemac = [*emulator, str(binary)]
    subprocess.run([*onemac, "man", "--to", directory / "man"], check=True, stdout=subprocess.DEVNULL)
    for shell in "bash", "zsh", "fish":
        (directory / shell).write_bytes(subprocess.check_output([*onemac, "completions", shell]))
    shutil.copy(ROOT / "CHANGELOG.md", directory / "changelog")
    shutil.copy(AGENT / "debian/changelog", directory / "changelog.Debian")
    for file in [*directory.glob("man/*"), *directory.glob("changelog*")]:
        file.with_name(f"{file.name}.gz").write_bytes(gzip.compress(file.read_bytes(), mtime=0))


def install(assets: list[list[str]], work: pathlib.Path, tree: pathlib.Path) -> None:
    for source, destination, mode in assets:
        pattern = (work if source.startswith("generated/") else AGENT) / source
        files = sorted(pattern.parent.glob(pattern.name))
        if not files:
            raise SystemExit(f"agent/Cargo.toml lists {source}, which matches no file")
        for file in files:
            target = tree / destination / file.name if destination.endswith("/") else tree / destination
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, target)
            target.chmod(int(mode, 8))


def describe(tree: pathlib.Path, fields: dict[str, Any]) -> None:
    """Writes the package's control files."""
    files = {file.relative_to(tree): file.read_bytes() for file in sorted(tree.rglob("*")) if file.is_file()}
    fields = {**fields, "Installed-Size": sum(len(data) // 1024 + 1 for data in files.values())}
    control = tree / "DEBIAN"
    control.mkdir()
    (control / "control").write_text("".join(f"{key}: {value}\n" for key, value in fields.items()))
    (control / "conffiles").write_text("".join(f"/{path}\n" for path in files if path.parts[0] == "etc"))
    (control / "md5sums").write_text("".join(f"{hashlib.md5(data).hexdigest()}  {path}\n" for path, data in files.items()))
    for script in "postinst", "prerm", "postrm":
        shutil.copyfile(AGENT / "debian" / script, control / script)
        (control / script).chmod(0o755)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path)
    parser.add_argument("output", type=pathlib.Path, help="the directory for the package")
    parser.add_argument("--architecture", required=True, help="Debian's name for it, such as amd64")
    parser.add_argument("--emulator", default="", help="the command that runs a binary of another architecture")
    parser.add_argument("--portable", action="store_true", help="the binary was built by packaging/build-release")
    arguments = parser.parse_args()
    package = tomllib.loads((AGENT / "Cargo.toml").read_text())["package"]
    deb = package["metadata"]["deb"]
    upstream = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    version = f"{upstream}-{deb['revision']}"
    fields = {
        "Package": "onemac",
        "Version": version,
        "Architecture": arguments.architecture,
        "Section": deb["section"],
        "Priority": deb["priority"],
        "Maintainer": deb["maintainer"],
        "Depends": deb["portable-depends" if arguments.portable else "depends"],
        "Recommends": deb["recommends"],
        "Description": "\n ".join([package["description"], *deb["extended-description"].splitlines()]),
    }
    os.umask(0o022)
    arguments.output.mkdir(parents=True, exist_ok=True)
    output = arguments.output / f"onemac_{version}_{arguments.architecture}.deb"
    with tempfile.TemporaryDirectory() as name:
        work, tree = pathlib.Path(name), pathlib.Path(name) / "tree"
        generate(work / "generated", arguments.binary.resolve(), arguments.emulator.split())
        # A release build is already stripped, so only a binary for this machine can need it.
        if not arguments.emulator:
            subprocess.run(["strip", work / "generated/onemac"], check=True)
        install(deb["assets"], work, tree)
        describe(tree, fields)
        build = ["dpkg-deb", "--root-owner-group", "-Zxz", "-z1", "--build", str(tree), str(output)]
        subprocess.run(build, check=True, stdout=subprocess.DEVNULL)
    print(output)


if __name__ == "__main__":
    main()
