"""Throw-away certificates."""

import pathlib
import subprocess


def issue(directory: pathlib.Path, *names: str) -> pathlib.Path:
    """Makes a directory with ca.crt, tls.crt and tls.key, for names such as `DNS:a.example` or `IP:127.0.0.1`."""
    directory.mkdir()
    new = ["openssl", "req", "-x509", "-noenc", "-days", "90", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    for words in (
        ["-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.crt", "-addext", "keyUsage=critical,keyCertSign"],
        ["-subj", "/CN=node", "-keyout", "tls.key", "-out", "tls.crt", "-CA", "ca.crt", "-CAkey", "ca.key",
         "-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={','.join(names)}"],
    ):
        subprocess.run([*new, *words], cwd=directory, check=True, capture_output=True)
    return directory
