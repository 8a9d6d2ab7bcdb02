"""Large data is stored once, and no copy passes for its original."""

import io
import os
import random
import tracemalloc

import numpy
import pytest
from harness import eventually

import hodei
from hodei.send import _data, _pickling
from hodei.worker import _loading

MIB = 1 << 20


def loaded(content, data):
    return _pickling.load(_loading.whole(io.BytesIO(content), lambda path: io.BytesIO(data[os.path.basename(path)])))


@pytest.mark.parametrize(
    "value",
    [bytes(MIB), bytearray(MIB), "a" * MIB, numpy.ones((512, 512), order="F"), numpy.arange(MIB)[::2], list(map(str, range(100_000)))],
    ids=["bytes", "bytearray", "str", "array", "strided array", "list"],
)
def test_equal_data_has_one_name_wherever_it_is(value):
    first, second = (_pickling.dump(call, "a call", find_collections=True) for call in ([value, value], ["other", {"key": value}]))
    assert first.data.keys() == second.data.keys() and len(first.data) == 1 and first.size < 1000
    for content in (first.content(), first.content(first.data)):
        one, other = loaded(content, first.data)
        assert one is other and type(one) is type(value) and numpy.array_equal(one, value)


def test_a_model_of_packs(seed):
    rng, packs = random.Random(seed), _data.Packs()
    data = {str(number): memoryview(bytes([number])) for number in range(12)}
    held, contents = [], {}
    for _ in range(50):
        needed = {name: data[name] for name in rng.sample(sorted(data), rng.choice([1, 1, 1, 9]))}
        held.append(packs.of(needed))
        contents |= {pack: {name for name, other in packs._by_name.items() if other is pack} for pack in held[-1] if pack not in contents}
        assert len(held[-1]) <= _data.MAX_PACKS and set().union(*(contents[pack] for pack in held[-1])) >= needed.keys()
        assert packs.of(needed) == held[-1]


def test_a_map_stores_what_its_chunks_share_once(cluster):
    shared, own = os.urandom(MIB), [os.urandom(MIB) for _ in range(4)]
    results = cluster.map(lambda shared, own: shared[:9] + own[:9], [shared] * 4, own)
    assert list(results) == [shared[:9] + each[:9] for each in own]
    files = cluster._connection.get(f"/jobs/{results.job.id}/files", inputs="true")["items"]
    assert sum(file["size"] for file in files) // MIB == 5
    failed = cluster.map(int, [shared] * 2)
    assert [failure.item for failure in failed.failures()] == [shared] * 2 and list(failed.retry(len)) == [MIB] * 2


def test_a_warm_process_gets_the_data_of_a_map_once(cluster: hodei.Cluster) -> None:
    table = os.urandom(MIB)

    def unpacked_at(shared: bytes) -> tuple[int, ...]:
        files = [*os.scandir(".hodei-call/data"), ".hodei-call/function"]
        return os.getpid(), table[0], shared[0], *(os.stat(file).st_ctime_ns for file in files)

    seen = set(cluster.map(unpacked_at, [bytes(MIB)] * 6, warm=True, max_parallel=1))
    assert len(seen) == len({pid for pid, *_ in seen}) < 6


def test_a_map_with_a_pack_is_retried(cluster: hodei.Cluster) -> None:
    table = bytes(MIB)
    started = cluster.map(lambda shared: len(shared) // table[0], [b"x" * MIB] * 2, warm=True)

    results = cluster.attach(started.job.id).retry()
    assert [type(failure.exception) for failure in results.failures()] == [ZeroDivisionError] * 2
    assert list(results.retry(len)) == [MIB] * 2


def test_an_executor_keeps_one_copy_and_releases_what_it_has_read(cluster, fleet):
    data = bytearray(os.urandom(4 * MIB))

    def jobs():
        return fleet.cli("job", "list", "--label=holds=data").split()

    with cluster.executor(2, warm=True, labels={"holds": "data"}) as pool:
        tracemalloc.start()
        try:
            futures = [pool.submit(lambda data, at: data[at], data, at) for at in range(20)]
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
        expected, data[0] = list(data[:20]), data[0] ^ 1
        assert [future.result() for future in futures] == expected and peak < 5 * len(data)
        assert pool.submit(lambda data: data[0], data).result() == data[0]
        assert len(pool.submit(bytes, MIB).result()) == MIB
        eventually(lambda: len(jobs()) == 1)
    assert jobs() == []


def test_small_calls_keep_their_logs(cluster):
    with cluster.executor(name="talkative") as pool:
        pool.submit(print, "said")
    assert list(cluster.job("talkative").logs()) == ["said"]


def test_a_memmap_arrives_read_only():
    mapped = numpy.memmap("file", float, "w+", shape=(4, 4))
    mapped[:] = 7
    for array in (mapped, mapped[:, ::2], numpy.asarray(mapped)[1]):
        copy = _pickling.load(_pickling.dump(array, "an array").content())
        assert type(copy) is type(array) and numpy.array_equal(copy, array)
        with pytest.raises(ValueError, match="read-only"):
            copy[0] = 1
    for array in (mapped.copy(), numpy.memmap("file", float, "c")):
        assert _pickling.load(_pickling.dump(array, "an array").content()).flags.writeable


SCRIPT = """
    import enum
    class Status(enum.Enum):
        OK = 1
    class Run:
        class Error(Exception):
            pass
        def version(self):
            return {version}
    def call(status):
        if status is Status.OK and gate.note("call") == 1:
            raise Run.Error()
        return status is Status.OK, Status.OK, Run()
    cluster = hodei.connect()
"""


def test_classes_of_a_script_bind_to_those_of_the_reader(client):
    start = "    cluster.map(call, [Status.OK], name='classes').wait()"
    read = """\
    results = cluster.attach("classes")
    [failure] = results.failures()
    [(is_same, status, run)] = results.retry()
    print(type(failure.exception) is Run.Error, failure.item is Status.OK, is_same, status is Status.OK, type(run) is Run, run.version())
    """
    assert client(SCRIPT.format(version=1) + start).wait() == 0
    assert client(SCRIPT.format(version=2) + read).line() == "True True True True True 2"
