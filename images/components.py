#!/usr/bin/env python3
"""Prints a software bill of materials (SBOM) for Annulus's binaries, in CycloneDX JSON format.

It lists the linked crates at their versions in Cargo.lock, the Rust standard library, and the shared libraries.

Usage: components.py VERSION TARGET PACKAGE..., with the paths of the shared libraries on standard input
"""

import hashlib
import json
import platform
import subprocess
import sys
import tomllib
from pathlib import Path


def run(*command: str) -> str:
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def crates(target: str, programs: list[str]) -> list[dict]:
    """Returns a component for each third-party crate that the named Cargo packages depend on."""
    with open("Cargo.lock", "rb") as file:
        checksums = {(entry["name"], entry["version"]): entry.get("checksum") for entry in tomllib.load(file)["package"]}
    packages = [argument for program in programs for argument in ("--package", program)]
    # Prints a flat list with one "NAME vVERSION|LICENCE" line per dependency. Build and dev dependencies are excluded.
    lines = run("cargo", "tree", "--locked", "--target", target, *packages, "--edges", "normal", "--prefix", "none", "--format", "{p}|{l}")
    found = {}
    for line in lines.splitlines():
        if not line.strip():
            continue
        package, licence = line.removesuffix(" (*)").split("|")
        name, version = package.split()[:2]
        version = version.removeprefix("v")
        component = {"type": "library", "name": name, "version": version, "purl": f"pkg:cargo/{name}@{version}"}
        if licence:
            # Old crates write "MIT/Apache-2.0" for the SPDX expression "MIT OR Apache-2.0".
            component["licenses"] = [{"expression": licence.replace("/", " OR ")}]
        # Skip Annulus's own crates, which have no checksum in Cargo.lock.
        if checksum := checksums.get((name, version)):
            component["hashes"] = [{"alg": "SHA-256", "content": checksum}]
            found[name, version] = component
    return [found[key] for key in sorted(found)]


def shared_libraries(paths: set[str]) -> list[dict]:
    """Returns a component for each Debian package that provides one of these shared libraries, and for each library without one."""
    distribution = platform.freedesktop_os_release()["ID"]
    found = {}
    for path in paths:
        # If /lib is a symlink to /usr/lib, dpkg may know the file under either path.
        names = {path, path.removeprefix("/usr"), str(Path(path).resolve()), str(Path(path).resolve()).removeprefix("/usr")}
        for name in names:
            owner = subprocess.run(["dpkg-query", "--search", name], capture_output=True, text=True, check=False)
            if owner.returncode == 0:
                package = owner.stdout.split(": ")[0]
                version = run("dpkg-query", "--show", "--showformat=${Version}", package)
                package = package.split(":")[0]
                purl = f"pkg:deb/{distribution}/{package}@{version}"
                found[package] = {"type": "library", "name": package, "version": version, "purl": purl}
                break
        else:
            # For example, libgcc_s of a compiler that was installed by other means.
            hashes = [{"alg": "SHA-256", "content": hashlib.sha256(Path(path).read_bytes()).hexdigest()}]
            found[Path(path).name] = {"type": "library", "name": Path(path).name, "hashes": hashes}
    return [found[name] for name in sorted(found)]


def main() -> None:
    version, target, *programs = sys.argv[1:]
    rust_version = run("rustc", "--version").split()[1]
    toolchain = {"type": "library", "name": "rust-std", "version": rust_version, "licenses": [{"expression": "MIT OR Apache-2.0"}]}
    components = [*crates(target, programs), toolchain, *shared_libraries(set(sys.stdin.read().split()))]
    for component in components:
        component["bom-ref"] = component.get("purl", component["name"])
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "annulus", "version": version, "bom-ref": "annulus"}},
        "components": components,
    }
    print(json.dumps(sbom, indent=1))


if __name__ == "__main__":
    main()
