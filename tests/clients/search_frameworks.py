"""The vector stores of LlamaIndex, mem0 and LangChain.js with their default settings, on one node, three and five.

    search_frameworks.py llama-index|mem0|langchain-js PROGRAM [NODES ...]

Each check writes through the first node and reads through the last one, without waiting in between.
"""

import os
import subprocess
import sys
import tempfile

import servers
from checks import check, equal
from libraries import INSTALLED, node_programs

VECTORS = {"cat": [1.0, 0.0, 0.0], "kitten": [0.96, 0.28, 0.0], "dog": [0.6, 0.8, 0.0], "car": [0.0, 1.0, 0.0]}


def llama_index(writer: str, reader: str) -> None:
    from llama_index.core.schema import TextNode
    from llama_index.core.vector_stores import VectorStoreQuery
    from llama_index.vector_stores.redis import RedisVectorStore

    def padded(vector: list[float]) -> list[float]:
        """The default schema has 1,536 dimensions."""
        return vector + [0.0] * (1536 - len(vector))

    ids = [f"n{number}" for number in range(200)]
    nodes = [TextNode(id_=text, text=text, embedding=padded(vector)) for text, vector in VECTORS.items()]
    nodes += [TextNode(id_=name, text="filler", embedding=padded([0.0, 0.0, 1.0])) for name in ids]
    RedisVectorStore(redis_url=writer).add(nodes)
    store = RedisVectorStore(redis_url=reader)
    nearest = store.query(VectorStoreQuery(query_embedding=padded(VECTORS["cat"]), similarity_top_k=3))
    equal([node.node_id for node in nearest.nodes], ["cat", "kitten", "dog"])
    equal(sorted(node.node_id for node in store.get_nodes(ids)), sorted(ids))
    store.delete_nodes(ids)
    equal([node.node_id for node in store.get_nodes(["car", *ids])], ["car"])


def mem0(writer: str, reader: str) -> None:
    from mem0.vector_stores.redis import RedisDB

    def payload(text: str) -> dict[str, str]:
        return {"data": text, "hash": text, "created_at": "2026-01-02T03:04:05+00:00", "user_id": "bob" if text == "kitten" else "anna"}

    RedisDB(writer, "memories", 3).insert(list(VECTORS.values()), list(map(payload, VECTORS)), list(VECTORS))
    # Each start drops the index and creates it again.
    store = RedisDB(reader, "memories", 3)
    equal([it.id for it in store.search("", VECTORS["cat"], 2, {"user_id": "anna"})], ["cat", "dog"])
    store.delete("cat")
    equal(sorted(it.id for it in store.list({"user_id": "anna"})[0]), ["car", "dog"])


def main() -> None:
    library, program, *counts = sys.argv[1:]
    for count in map(int, counts or [1, 3, 5]):
        with servers.redynamo(program, count) as running:
            urls = [f"redis://127.0.0.1:{running.ports[at]}" for at in (0, -1)]
            if library == "langchain-js":
                command = [node_programs() / "node", "frameworks/langchain.mjs", str(count), *urls]
                environment = os.environ | {"NODE_MODULES": str(INSTALLED / "node-frameworks")}
                subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=True)
            else:
                check(f"the vector store of {library}, {count} node(s)", {"llama-index": llama_index, "mem0": mem0}[library], *urls)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="redynamo-mem0-") as home:
        # mem0 reads these when it is imported. It would otherwise report its use, and write to the home directory.
        os.environ |= {"MEM0_TELEMETRY": "False", "MEM0_DIR": home}
        main()
