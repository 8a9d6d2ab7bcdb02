"""The part `embed`: the manual's example of inference, on Hodei's warm processes and on Ray's actors."""

import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

MODEL = "Xenova/all-MiniLM-L6-v2"
FILES = ("onnx/model.onnx", "tokenizer.json")
DIMENSIONS = 384
BATCH_SIZE = 50
# The directory of the downloaded model. A turn has no network.
MODEL_VARIABLE = "BENCH_MODEL"
WORDS = "the a scheduler worker river model quickly sends finds old small green result city before after under letter morning and"

EmbedAll = Callable[[list[list[str]]], list[Any]]


def download() -> str:
    from huggingface_hub import hf_hub_download

    return os.path.commonpath([hf_hub_download(MODEL, file) for file in FILES])


class Model:
    def load(self, directory: str) -> None:
        import onnxruntime
        from tokenizers import Padding, Tokenizer

        onnxruntime.disable_telemetry_events()
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(f"{directory}/onnx/model.onnx", options)

        tokenizer = Tokenizer.from_file(f"{directory}/tokenizer.json")
        tokenizer.padding = Padding()
        self._tokenizer = tokenizer.compile()

    def embed(self, sentences: list[str]) -> Any:
        import numpy

        tokens = self._tokenizer.encode_batch(sentences)
        ids = numpy.array([it.ids for it in tokens], dtype="int64")
        mask = numpy.array([it.attention_mask for it in tokens], dtype="int64")

        [states] = self._session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})
        return states.mean(axis=1, where=mask[:, :, None] == 1)


@contextmanager
def on_hodei(cluster: Any) -> Iterator[EmbedAll]:
    model = Model()
    with cluster.executor(initializer=model.load, initargs=[os.environ[MODEL_VARIABLE]], send=__file__) as pool:
        yield lambda batches: list(pool.map(model.embed, batches))


@contextmanager
def on_ray(slots: int) -> Iterator[EmbedAll]:
    import ray

    actors = [ray.remote(num_cpus=1)(Model).remote() for _ in range(slots)]
    for actor in actors:
        actor.load.remote(os.environ[MODEL_VARIABLE])
    yield lambda batches: ray.get([actors[number % slots].embed.remote(batch) for number, batch in enumerate(batches)])


def timed(embed_all: EmbedAll, count: int) -> float:
    rng = random.Random(0)
    sentences = [" ".join(rng.choices(WORDS.split(), k=rng.randint(8, 24))) for _ in range(count)]
    batches = [sentences[first : first + BATCH_SIZE] for first in range(0, count, BATCH_SIZE)]

    start = time.perf_counter()
    vectors = embed_all(batches)
    seconds = time.perf_counter() - start

    if [it.shape for it in vectors] != [(len(batch), DIMENSIONS) for batch in batches]:
        raise RuntimeError(f"wrong result: {vectors!r:.200}")
    return seconds
