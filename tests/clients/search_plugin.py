"""A pytest plugin for search_suites.py: it replaces `testcontainers`, so that every container is the node at NODE_URL."""

import os
import sys
import urllib.parse
from typing import Self

import nodes

NODE = urllib.parse.urlsplit(os.environ["NODE_URL"])


class Container:
    def __init__(self, *_: object, **__: object) -> None:
        pass

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> Self:
        """A new container has no keys and no indexes."""
        nodes.ask(NODE.port, "FLUSHALL", host=NODE.hostname)
        return self

    def stop(self) -> None:
        pass

    def get_container_host_ip(self) -> str:
        return NODE.hostname

    def get_exposed_port(self, _: int) -> int:
        return NODE.port

    def get_service_host_and_port(self, *_: object) -> tuple[str, int]:
        return NODE.hostname, NODE.port


DockerCompose = RedisContainer = Container
sys.modules.update(dict.fromkeys(["testcontainers", "testcontainers.compose", "testcontainers.redis"], sys.modules[__name__]))
