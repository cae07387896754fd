#!/usr/bin/env python3
"""Real embeddings for `search.py`: all-MiniLM-L6-v2 over the definitions of WordNet (Debian's `wordnet-base`).

It needs numpy, onnxruntime, tokenizers before 1.0 and huggingface_hub, takes some minutes, and keeps its result in `target`.
"""

import importlib
import pathlib
from typing import Any

MODEL = "Xenova/all-MiniLM-L6-v2"
WORDNET = pathlib.Path("/usr/share/wordnet")
KEPT = pathlib.Path(__file__).resolve().parent.parent / "target" / "embeddings.npy"
BATCH = 64


def definitions() -> list[str]:
    lines = (line for path in sorted(WORDNET.glob("data.*")) for line in path.read_text().splitlines())
    return sorted({line.split(" | ")[1].split(";")[0].strip() for line in lines if " | " in line}, key=lambda it: (len(it), it))


def compute(texts: list[str]) -> Any:
    numpy, runtime, tokenizers, hub = map(importlib.import_module, ("numpy", "onnxruntime", "tokenizers", "huggingface_hub"))
    tokenizer = tokenizers.Tokenizer.from_file(hub.hf_hub_download(MODEL, "tokenizer.json"))
    options = runtime.SessionOptions()
    options.intra_op_num_threads = 1
    model = runtime.InferenceSession(hub.hf_hub_download(MODEL, "onnx/model_quantized.onnx"), options)
    parts = []
    for first in range(0, len(texts), BATCH):
        # Token 0 is padding, which is cut down to the batch's longest text.
        batch = [[token for token in it.ids if token] for it in tokenizer.encode_batch(texts[first : first + BATCH])]
        longest = max(map(len, batch))
        ids = numpy.array([it + [0] * (longest - len(it)) for it in batch])
        mask = numpy.sign(ids)
        [states] = model.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})
        parts.append((states * mask[:, :, None]).sum(axis=1))
    rows = numpy.concatenate(parts)
    return (rows / numpy.linalg.norm(rows, axis=1, keepdims=True)).astype("float32")


def load() -> Any:
    """Returns some 115,000 vectors of length 1, in a random order."""
    numpy = importlib.import_module("numpy")
    if not KEPT.exists():
        numpy.save(KEPT, numpy.random.default_rng(1).permutation(compute(definitions())))
    return numpy.load(KEPT)


if __name__ == "__main__":
    print(load().shape)
