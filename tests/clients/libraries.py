"""Installs what tests need of other languages: below target/, in the versions that a file names, and once."""

import hashlib
import pathlib
import shutil
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
INSTALLED = HERE.parent.parent / "target" / "clients"
# Most of what is installed is never imported: Python compiles the rest as it needs it.
PIP = ["--quiet", "--no-compile"]
NPM = ["--loglevel=error", "--engine-strict", "--no-audit", "--no-fund"]


def node_programs() -> pathlib.Path:
    """Where `node` and `npm` are."""
    found = shutil.which("node")
    return pathlib.Path(found).parent if found else sys.exit("These tests need Node.js 26 or later, with npm.")


def install_python():
    environment, old = INSTALLED / "python", INSTALLED / "python-old"
    install_once("python", HERE / "requirements.txt", [
        [sys.executable, "-m", "venv", "--clear", environment],
        [environment / "bin" / "pip", "install", *PIP, "--requirement", HERE / "requirements.txt"],
    ])
    install_once("python-old", HERE / "requirements-old.txt", [
        [environment / "bin" / "pip", "install", *PIP, "--no-deps", "--upgrade", "--target", old,
         "--requirement", HERE / "requirements-old.txt"],
    ])
    # arq needs an older redis-py than the other libraries.
    install_once("python-arq", HERE / "requirements-arq.txt", [
        [environment / "bin" / "pip", "install", *PIP, "--no-warn-conflicts", "--upgrade", "--target", INSTALLED / "python-arq",
         "--requirement", HERE / "requirements-arq.txt"],
    ])


def install_search() -> pathlib.Path:
    """The libraries that use search, which are large and so have their own environment; returns its Python."""
    environment = INSTALLED / "python-search"
    install_once("python-search", HERE / "requirements-search.txt", [
        [sys.executable, "-m", "venv", "--clear", environment],
        [environment / "bin" / "pip", "install", *PIP, "--requirement", HERE / "requirements-search.txt"],
    ])
    return environment / "bin" / "python"


def install_frameworks() -> None:
    """LlamaIndex, mem0 and LangChain.js, which want other versions of the clients than the other tests."""
    environment, requirements = INSTALLED / "python-frameworks", HERE / "frameworks" / "requirements.txt"
    install_once("python-frameworks", requirements, [
        [sys.executable, "-m", "venv", "--clear", environment],
        [environment / "bin" / "pip", "install", *PIP, "--requirement", requirements],
    ])
    install_once("python-mem0", HERE / "frameworks" / "requirements-mem0.txt", [
        [environment / "bin" / "pip", "install", *PIP, "--no-warn-conflicts", "--upgrade", "--target", INSTALLED / "python-mem0",
         "--requirement", HERE / "frameworks" / "requirements-mem0.txt"],
    ])
    install_node("node-frameworks", HERE / "frameworks" / "package.json")


def install_node(name: str, package: pathlib.Path) -> pathlib.Path:
    """What a package.json names; answers where it is."""
    directory = INSTALLED / name
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(package, directory)
    install_once(name, package, [["npm", "install", *NPM, "--prefix", directory]])
    return directory


def install_once(name, list_of, commands):
    """Runs the commands, unless they were run with this list before."""
    wanted, stamp = hashlib.sha256(list_of.read_bytes()).hexdigest(), INSTALLED / f"{name}.installed"
    if stamp.exists() and stamp.read_text() == wanted:
        return
    INSTALLED.mkdir(parents=True, exist_ok=True)
    for command in commands:
        subprocess.run([str(word) for word in command], check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    stamp.write_text(wanted)
