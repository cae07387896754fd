"""Runs nginx with the example of docs/console.md."""

import pathlib
import re
import shutil
import sys

import certificates
import nodes

MANUAL = pathlib.Path(__file__).resolve().parents[2] / "docs/console.md"
# The browser resolves it to this machine, but does not trust it as it does localhost.
HOST = "ops.test"
LOGIN = "ops:door"


class Nginx(nodes.Server):
    """Only the example's ports and paths are changed."""

    def __init__(self, directory, admin_port):
        files, port = certificates.issue(directory, f"DNS:{HOST}"), nodes.free_base(2)
        example = re.search(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]
        for theirs, ours in (("listen 80", f"listen 127.0.0.1:{port}"), ("listen 443", f"listen 127.0.0.1:{port + 1}"),
                             (":26379", f":{admin_port}"), ("/etc/nginx", str(files))):
            assert theirs in example, theirs
            example = example.replace(theirs, ours)
        paths = "".join(f"{it}_temp_path {files}/{it};" for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (files / "users").write_text(LOGIN.replace(":", ":{PLAIN}"))
        (files / "nginx.conf").write_text(f"daemon off; master_process off; pid {files}/pid; events {{}} "
                                          f"http {{ access_log off; {paths} {example} }}")
        program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin") or sys.exit("nginx is not installed")
        super().__init__([program, "-e", "stderr", "-c", files / "nginx.conf"], log=files / "log")
        # It writes this file once it listens.
        self.wait_for("pid file", (files / "pid").exists)
        self.plain_port = port
        self.sites = [f"http://{LOGIN}@{HOST}:{port}/redynamo/", f"https://{LOGIN}@{HOST}:{port + 1}/redynamo/"]
