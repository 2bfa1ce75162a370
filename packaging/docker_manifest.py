#!/usr/bin/env python3
"""Adds Docker's manifest.json to an OCI image archive. Docker's classic image store cannot load it otherwise."""

import argparse
import io
import json
import pathlib
import tarfile
from typing import Any


def blob(descriptor: dict[str, str]) -> str:
    return "blobs/" + descriptor["digest"].replace(":", "/")


def read_json(archive: tarfile.TarFile, name: str) -> Any:
    file = archive.extractfile(name)
    if file is None:
        raise SystemExit(f"{name} is not a file in the archive")
    return json.load(file)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("archive", type=pathlib.Path)
    parser.add_argument("tag", help="the image's name and version")
    arguments = parser.parse_args()
    with tarfile.open(arguments.archive) as archive:
        (descriptor,) = read_json(archive, "index.json")["manifests"]
        image = read_json(archive, blob(descriptor))
    layers = [blob(layer) for layer in image["layers"]]
    manifest = json.dumps([{"Config": blob(image["config"]), "RepoTags": [arguments.tag], "Layers": layers}]).encode()
    entry = tarfile.TarInfo("manifest.json")
    entry.size = len(manifest)
    with tarfile.open(arguments.archive, "a") as archive:
        archive.addfile(entry, io.BytesIO(manifest))


if __name__ == "__main__":
    main()
