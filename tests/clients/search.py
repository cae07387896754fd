"""LangGraph, LangChain, redisvl and redis-om with their default settings, on one node, three and five.

    search.py PROGRAM [NODES ...]

Each check writes through the first node and reads through the last one, without waiting in between.
"""

import operator
import sys
from typing import Annotated, Any, TypedDict

import redis_om
import servers
from checks import check, equal, raises
from langchain_core.embeddings import Embeddings
from langchain_core.outputs import Generation
from langchain_redis import RedisCache, RedisChatMessageHistory, RedisVectorStore
from langgraph.checkpoint.redis import RedisSaver
from langgraph.checkpoint.redis.shallow import ShallowRedisSaver
from langgraph.graph import START, StateGraph
from langgraph.store.redis import RedisStore
from langgraph.types import Command, interrupt
from redisvl.extensions.cache.embeddings import EmbeddingsCache
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.message_history import MessageHistory, SemanticMessageHistory
from redisvl.query.filter import Num, Tag
from redisvl.utils.vectorize import CustomVectorizer

# Unit vectors, so the cosine distance from "cat" is 1 minus the first component: 0, 0.04, 0.4 and 1.
VECTORS = {"cat": [1.0, 0.0, 0.0], "kitten": [0.96, 0.28, 0.0], "dog": [0.6, 0.8, 0.0], "car": [0.0, 1.0, 0.0]}
PEOPLE = [("Ann-Marie", 38, "runs a bakery"), ("Bob", 9, "likes running"), ("Cy", 100, "sold the bakery")]


def embed(text: str) -> list[float]:
    return VECTORS.get(text, [0.0, 0.0, 1.0])


class FixedEmbeddings(Embeddings):
    def embed_query(self, text: str) -> list[float]:
        return embed(text)

    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        return [embed(text) for text in texts]


class State(TypedDict):
    steps: Annotated[list[str], operator.add]


def graph(saver: RedisSaver | ShallowRedisSaver) -> Any:
    """Drafts, then waits for a review. A whole run has the checkpoints of steps -1 to 2."""
    saver.setup()
    builder = StateGraph(State)
    builder.add_node("draft", lambda _: {"steps": ["drafted"]})
    builder.add_node("review", lambda _: {"steps": [interrupt("Is it good?")]})
    return builder.add_edge(START, "draft").add_edge("draft", "review").compile(checkpointer=saver)


def thread(name: str) -> dict[str, Any]:
    return {"configurable": {"thread_id": name}}


def begin(saver: RedisSaver | ShallowRedisSaver, name: str) -> None:
    equal(graph(saver).invoke({"steps": [name]}, thread(name))["steps"], [name, "drafted"])


def resume(saver: RedisSaver | ShallowRedisSaver, name: str) -> None:
    equal(graph(saver).invoke(Command(resume="approved"), thread(name))["steps"], [name, "drafted", "approved"])


def saved_steps(saver: RedisSaver | ShallowRedisSaver, name: str, **options: Any) -> list[int]:
    return [saved.metadata["step"] for saved in saver.list(thread(name), **options)]


def redis_saver(first: str, last: str) -> None:
    with RedisSaver.from_conn_string(first) as writer, RedisSaver.from_conn_string(last) as reader:
        begin(writer, "full-1")
        begin(writer, "full-10")
        resume(reader, "full-1")
        equal(saved_steps(reader, "full-1"), [2, 1, 0, -1])
        equal(saved_steps(reader, "full-1", limit=2), [2, 1])
        equal(saved_steps(reader, "full-1", filter={"source": "input"}), [-1])
        equal(saved_steps(reader, "full-1", filter={"step": 1}), [1])
        writer.delete_thread("full-1")
        equal(saved_steps(reader, "full-1"), [])
        equal(saved_steps(reader, "full-10"), [1, 0, -1])


def shallow_saver(first: str, last: str) -> None:
    with ShallowRedisSaver.from_conn_string(first) as writer, ShallowRedisSaver.from_conn_string(last) as reader:
        begin(writer, "shallow-1")
        begin(writer, "shallow-10")
        resume(reader, "shallow-1")
        equal(saved_steps(reader, "shallow-1"), [2])
        writer.delete_thread("shallow-1")
        equal(saved_steps(reader, "shallow-1"), [])
        equal(saved_steps(reader, "shallow-10"), [1])


def store(first: str, last: str) -> None:
    index, ann, bob = {"dims": 3, "embed": FixedEmbeddings(), "fields": ["text"]}, ("users", "ann-1"), ("users", "bob")
    with RedisStore.from_conn_string(first, index=index) as writer, RedisStore.from_conn_string(last, index=index) as reader:
        writer.setup()
        reader.setup()
        for namespace, key, text in [(ann, "m-1", "car"), (ann, "m-2", "dog"), (bob, "m-1", "cat"), (ann, "m-1", "kitten")]:
            writer.put(namespace, key, {"text": text})
        equal(reader.get(ann, "m-1").value, {"text": "kitten"})
        equal(sorted(item.value["text"] for item in reader.search(("users",))), ["cat", "dog", "kitten"])
        equal([(item.key, round(item.score, 3)) for item in reader.search(ann, query="cat")], [("m-1", 0.96), ("m-2", 0.6)])
        equal(reader.list_namespaces(), [ann, bob])
        equal(reader.list_namespaces(suffix=("bob",)), [bob])
        writer.delete(ann, "m-1")
        equal(reader.get(ann, "m-1"), None)
        equal(reader.get(bob, "m-1").value, {"text": "cat"})


def vector_store(first: str, last: str) -> None:
    schema = [{"name": "kind", "type": "tag"}, {"name": "weight", "type": "numeric"}]
    writer = RedisVectorStore(FixedEmbeddings(), redis_url=first, metadata_schema=schema)
    reader = RedisVectorStore(FixedEmbeddings(), redis_url=last, index_name=writer.config.index_name, from_existing=True)
    metadata = [{"kind": kind, "weight": weight} for kind, weight in [("pet", 4), ("pet", 1), ("pet", 30), ("not a pet", 900)]]
    writer.add_texts(list(VECTORS), metadata, ids=list(VECTORS))

    def nearest(**options: Any) -> list[str]:
        return [document.page_content for document in reader.similarity_search("cat", **options)]

    scored = reader.similarity_search_with_score("cat")
    equal([round(distance, 3) for _, distance in scored], [0, 0.04, 0.4, 1])
    equal([document.metadata for document, _ in scored], metadata)
    equal(nearest(k=2), ["cat", "kitten"])
    equal(nearest(k=1, filter=Tag("kind") == "not a pet"), ["car"])
    equal(nearest(filter=(Tag("kind") == "pet") & (Num("weight") > 1)), ["cat", "dog"])
    equal(nearest(distance_threshold=0.5), ["cat", "kitten", "dog"])
    writer.delete(["cat"])
    equal(nearest(k=2), ["kitten", "dog"])


def chat_history(first: str, last: str) -> None:
    writer = RedisChatMessageHistory("chat-1", redis_url=first)
    # Once the index exists, the library can read FT.INFO only in RESP2: it takes the map `index_definition` for a list.
    reader, other = (RedisChatMessageHistory(name, redis_url=last, protocol=2) for name in ("chat-1", "chat-2"))
    writer.add_user_message("Where are my parcels?")
    writer.add_ai_message("In Paris.")
    other.add_user_message("Another parcel")
    for history in (writer, reader):
        equal([(it.type, it.content) for it in history.messages], [("human", "Where are my parcels?"), ("ai", "In Paris.")])
        equal([it["content"] for it in history.search_messages("parcel")], ["Where are my parcels?"])
    writer.clear()
    equal((len(reader), len(other)), (0, 1))


def llm_cache(first: str, last: str) -> None:
    writer, reader = RedisCache(redis_url=first), RedisCache(redis_url=last)
    writer.update("cat", "model", [Generation(text="meow")])
    equal(reader.lookup("cat", "model"), [Generation(text="meow")])
    equal(reader.lookup("cat", "another model"), None)
    writer.clear()
    equal(reader.lookup("cat", "model"), None)


def semantic_cache(first: str, last: str) -> None:
    # The second one compares its schema with FT.INFO.
    writer, reader = (SemanticCache(vectorizer=CustomVectorizer(embed), redis_url=url) for url in (first, last))
    writer.store("cat", "meow", metadata={"legs": 4})
    writer.store("car", "honk")
    hits = reader.check("kitten")
    equal([(hit["response"], hit["metadata"], round(hit["vector_distance"], 3)) for hit in hits], [("meow", {"legs": 4}, 0.04)])
    equal(reader.check("dog"), [])
    writer.clear()
    equal(reader.check("cat"), [])


def embeddings_cache(first: str, last: str) -> None:
    writer, reader = EmbeddingsCache(redis_url=first), EmbeddingsCache(redis_url=last)
    writer.set("cat", "model", embed("cat"))
    equal(reader.get("cat", "model")["embedding"], embed("cat"))
    equal(reader.get("cat", "another model"), None)
    writer.drop("cat", "model")
    equal(reader.get("cat", "model"), None)


def converse(writer: MessageHistory | SemanticMessageHistory, reader: MessageHistory | SemanticMessageHistory) -> None:
    for role, content in [("system", "kitten"), ("user", "dog"), ("user", "cat"), ("user", "car")]:
        writer.add_message({"role": role, "content": content})
    writer.add_message({"role": "user", "content": "cat"}, session_tag="another")
    equal(reader.get_recent(top_k=2, as_text=True), ["cat", "car"])
    equal(reader.get_recent(role="system", as_text=True), ["kitten"])
    writer.drop()
    equal([message["content"] for message in reader.messages], ["kitten", "dog", "cat"])


def message_history(first: str, last: str) -> None:
    writer, reader = (MessageHistory("plain", "talk-1", redis_url=url) for url in (first, last))
    converse(writer, reader)
    writer.clear()
    equal(reader.messages, [])


def semantic_history(first: str, last: str) -> None:
    vectorizer = CustomVectorizer(embed)
    writer, reader = (SemanticMessageHistory("semantic", "talk-1", vectorizer=vectorizer, redis_url=url) for url in (first, last))
    converse(writer, reader)
    equal(reader.get_relevant("cat", as_text=True), ["cat", "kitten"])


def model(base: type, url: str, prefix: str) -> Any:
    """Each call replaces the model that the Migrator knows."""

    class Person(base, index=True):
        name: str = redis_om.Field(index=True)
        age: int = redis_om.Field(index=True, sortable=True)
        about: str = redis_om.Field(index=True, full_text_search=True)

        class Meta:
            database = redis_om.get_redis_connection(url=url)
            model_key_prefix = f"{prefix}.{base.__name__}"

    return Person


def om_save_and_get(first: str, last: str) -> None:
    for base in (redis_om.HashModel, redis_om.JsonModel):
        writer, reader = (model(base, url, "saved") for url in (first, last))
        key = writer(name="Ann", age=38, about="bakes").save().pk
        equal(reader.get(key).model_dump(), {"pk": key, "name": "Ann", "age": 38, "about": "bakes"})
        writer.delete(key)
        raises(redis_om.NotFoundError, "", reader.get, key)


def names_by_age(query: redis_om.FindQuery) -> list[str]:
    return [person.name for person in query.sort_by("age").all()]


def om_find(first: str, last: str) -> None:
    for base in (redis_om.HashModel, redis_om.JsonModel):
        writer = model(base, first, "found")
        redis_om.Migrator().run()
        ann, bob, _ = (writer(name=name, age=age, about=about).save() for name, age, about in PEOPLE)
        reader = model(base, last, "found")
        equal(names_by_age(reader.find()), ["Bob", "Ann-Marie", "Cy"])
        equal(reader.find(reader.name == "Ann-Marie").first().pk, ann.pk)
        equal(names_by_age(reader.find((reader.age > 9) & (reader.name != "Cy"))), ["Ann-Marie"])
        equal(names_by_age(reader.find((reader.age >= 100) | (reader.name == "Bob"))), ["Bob", "Cy"])
        equal(names_by_age(reader.find(reader.about % "run")), ["Bob", "Ann-Marie"])
        bob.update(age=101)
        writer.delete(ann.pk)
        equal(names_by_age(reader.find()), ["Cy", "Bob"])
        equal(reader.find(reader.age > 100).count(), 1)


def url_of(port: int) -> str:
    return f"redis://127.0.0.1:{port}"


def resume_after_kill(running: servers.Servers) -> None:
    """The client's node dies, which also coordinates the pointer to the latest checkpoint. Only a single node comes back."""
    is_alone = len(running.ports) == 1
    victim = running.ports[0] if is_alone else running.coordinator("checkpoint_latest:killed:__empty__")
    with RedisSaver.from_conn_string(url_of(victim)) as saver:
        begin(saver, "killed")
    running.kill(victim)
    if is_alone:
        running.start(victim)
    with RedisSaver.from_conn_string(url_of(next(port for port in running.ports if is_alone or port != victim))) as saver:
        resume(saver, "killed")
        equal(saved_steps(saver, "killed"), [2, 1, 0, -1])


ENTRY_POINTS = {
    "LangGraph's RedisSaver": redis_saver,
    "LangGraph's ShallowRedisSaver": shallow_saver,
    "LangGraph's RedisStore": store,
    "LangChain's RedisVectorStore": vector_store,
    "LangChain's RedisChatMessageHistory": chat_history,
    "LangChain's RedisCache": llm_cache,
    "redisvl's SemanticCache": semantic_cache,
    "redisvl's EmbeddingsCache": embeddings_cache,
    "redisvl's MessageHistory": message_history,
    "redisvl's SemanticMessageHistory": semantic_history,
    "redis-om's save and get": om_save_and_get,
    "redis-om's find": om_find,
}


def main() -> None:
    for count in map(int, sys.argv[2:] or [1, 3, 5]):
        with servers.redynamo(sys.argv[1], count) as running:
            for name, function in ENTRY_POINTS.items():
                check(f"{name}, {count} node(s)", function, url_of(running.ports[0]), url_of(running.ports[-1]))
            check(f"a graph resumes after a node is killed, {count} node(s)", resume_after_kill, running)
            panics = [line for line in running.log.read_text(errors="replace").splitlines() if "panicked" in line]
            check(f"no thread panicked, {count} node(s)", equal, panics, [])


if __name__ == "__main__":
    main()
