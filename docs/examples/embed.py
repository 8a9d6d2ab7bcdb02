"""Embeds 2,000 sentences with a pretrained model, which each process on the cluster loads only once."""

import numpy
from huggingface_hub import hf_hub_download

import hodei


def load() -> None:
    global session, tokenizer
    # Only the workers have these packages.
    import onnxruntime
    import tokenizers

    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession("onnx/model.onnx", options)

    settings = tokenizers.Tokenizer.from_file("tokenizer.json")
    settings.padding = tokenizers.Padding()
    tokenizer = settings.compile()


def embed(sentences: list[str]) -> numpy.ndarray:
    tokens = tokenizer.encode_batch(sentences)
    ids = numpy.array([it.ids for it in tokens], dtype="int64")
    mask = numpy.array([it.attention_mask for it in tokens], dtype="int64")
    [states] = session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})
    return states.mean(axis=1, where=mask[:, :, None] == 1)


# `send` does not follow the links in a directory, and Hugging Face's cache consists of links. `local_dir` gives plain files.
for file in ("onnx/model.onnx", "tokenizer.json"):
    hf_hub_download("Xenova/all-MiniLM-L6-v2", file, local_dir="model")

sentences = [f"This is sentence {number}." for number in range(2000)]
batches = [sentences[first : first + 50] for first in range(0, len(sentences), 50)]
packages = [f"numpy=={numpy.__version__}", "onnxruntime", "tokenizers>=1"]
with hodei.connect().executor(initializer=load, send="model", requirements=packages) as pool:
    print(numpy.vstack(list(pool.map(embed, batches))).shape)  # (2000, 384)
