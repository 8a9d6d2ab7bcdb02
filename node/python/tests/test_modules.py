"""The worker runs the client's code, or says that it does not."""

import importlib
import importlib.metadata
import json
import os
import subprocess
import sys
from contextlib import suppress
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from pathlib import Path
from types import SimpleNamespace

import pytest
from harness import write, write_checkout

import hodei
from hodei.send import _environment, _modules, _sent, _sources
from hodei.worker import _table

RIGHT, WRONG = "def score(n): return 100 * n\n", "def score(n): return n\n"


@pytest.fixture(autouse=True)
def _forget_modules(tmp_path, monkeypatch):
    monkeypatch.setattr(_environment, "BACKOFF_FACTOR", 0)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    own = {name.partition(".")[0] for name in sys.modules if _table.file_of(name).startswith(str(tmp_path))} | {"space"}
    for name in [name for name in sys.modules if name.partition(".")[0] in own]:
        del sys.modules[name]


@pytest.fixture
def on_path(monkeypatch, tmp_path):
    return lambda directory: monkeypatch.syspath_prepend(tmp_path / directory)


def scoring(name):
    """A function that imports a module only when it is called."""
    return lambda n: importlib.import_module(name).score(n)


def running(module, recorder=_sources.recorder):
    """The source that travels."""
    source = recorder.running_source(module.__name__, module.__file__)
    return source and source.data.decode()


def installed(directory, name, version, files, source=None):
    info = f"{directory}/{name}-{version}.dist-info"
    write({f"{directory}/{path}": content for path, content in files.items()})
    write({f"{info}/METADATA": f"Name: {name}\nVersion: {version}\n", f"{info}/RECORD": "".join(f"{path},,\n" for path in files)})
    if source:
        write({f"{info}/direct_url.json": json.dumps({"url": Path(source).absolute().as_uri(), "dir_info": {}})})


def test_modules_come_from_where_the_client_imports_them(cluster, on_path):
    write({"model.py": WRONG, "trial/model.py": RIGHT, "src/deep/__init__.py": "", "src/deep/net.py": RIGHT})
    write({"src/space/one.py": RIGHT, "more/space/two.py": RIGHT, "space/one.py": WRONG, "colorsys.py": WRONG})
    for directory in ("more", "src", "trial"):
        on_path(directory)
    model, space = importlib.import_module("model"), importlib.import_module("space")
    calls = [model.score, *map(scoring, ["deep.net", "space.one", "space.two"]), lambda _: importlib.import_module("colorsys").ONE_THIRD]
    assert list(cluster.map(lambda call: call(1), calls, chunksize=5, send=".")) == [100, 100, 100, 100, 1 / 3]
    assert cluster.map(scoring("space.two"), [1], send=space)[0] == 100


def test_a_call_may_choose_its_module(cluster, on_path):
    write({"model.py": WRONG, "trial/model.py": RIGHT})
    on_path(".")

    def choose(n):
        sys.path.insert(0, "trial")
        return importlib.import_module("model").score(n)

    assert cluster.map(choose, [1], send=".")[0] == 100


def test_an_editable_install_with_its_own_finder(cluster, on_path, monkeypatch, tmp_path):
    write({"project/lib/tool/__init__.py": "", "project/lib/tool/fit.py": RIGHT})
    installed("site-packages", "tool", "0.3", {}, source="project")
    on_path("site-packages")
    finder = SimpleNamespace(find_spec=lambda name, *_: PathFinder.find_spec(name, [f"{tmp_path}/project/lib"]) if name == "tool" else None)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, finder])
    score = scoring("tool.fit")
    assert cluster.map(lambda n: (score(n), importlib.metadata.version("tool")), [1], send="project")[0] == (100, "0.3")


def test_another_copy_fails_however_it_is_imported(cluster, on_path, tmp_path):
    outer = "import model\ndef score(n): return model.score(n)\n"
    write({"here/model.py": RIGHT, "here/outer.py": outer, "here/same.py": RIGHT, "here/space/late.py": RIGHT})
    write({"there/model.py": WRONG, "there/outer.py": outer, "there/same.py": RIGHT, "there/space/late.py": WRONG})
    installed("site-packages", "built", "1", {"built.py": RIGHT}, source="here")
    installed("there", "built", "1", {"built.py": WRONG})
    on_path("site-packages")
    on_path("here")

    def swallowing(n):
        try:
            return importlib.import_module("model").score(n)
        except Exception:
            return 0

    env = {"PYTHONPATH": str(tmp_path / "there")}
    calls = {"space.late": scoring("space.late"), "built": scoring("built")}.items()
    calls = [*calls, ("model", scoring("outer")), ("model", swallowing), ("model", importlib.import_module("model").score)]
    for name, results in [(name, cluster.map(call, [1], env=env)) for name, call in calls]:
        with pytest.raises(hodei.WorkerError, match=rf"module '{name}' \({tmp_path}/there/.*differs from the client's: send"):
            results[0]
        assert results.job.info["reason"]["cause"] == "declined"
    assert cluster.map(scoring("same"), [1], env=env)[0] == 100


def test_a_fallback_does_not_hide_a_missing_module(cluster, on_path, tmp_path, caplog):
    write({"model.py": "try: from fast import score\nexcept ImportError: score = abs", "fast.py": RIGHT})
    on_path(".")
    model, score = importlib.import_module("model"), scoring("fast")

    def searching(n):
        try:
            return score(n)
        except ImportError:
            sys.path.append(str(tmp_path))
            return score(n)

    hidden, found, plain = (cluster.map(call, [1], send=model) for call in (scoring("model"), searching, score))
    assert found[0] == 100 and type(plain.failures()[0].exception) is ModuleNotFoundError
    assert "gone on without" not in caplog.text
    assert hidden[0] == 1 and "gone on without your modules fast, " in caplog.text
    write({".hodeiignore": "fast.py"})
    with pytest.raises(hodei.WorkerError, match=r"no module named 'fast'.*hodeiignore excludes fast.py"):
        cluster.map(scoring("model"), [1], send=".", strict=True)[0]


def test_a_module_that_the_client_would_import_is_missed(cluster, on_path, caplog):
    eager = "try: from broken import score\nexcept ImportError: score = abs"
    write({"private.py": RIGHT, "broken.py": "import absent", "tried.py": "import absent", "eager.py": eager})
    on_path(".")

    def optional(name):
        try:
            return importlib.import_module(name).score(1)
        except ImportError:
            return 0

    importlib.import_module("eager")
    # As if the client had imported it before the package.
    _sources.recorder.tried.remove("broken")
    assert optional("tried") == 0
    assert list(cluster.map(optional, ["tried", "eager"], chunksize=2, send="eager.py")) == [0, 1]
    assert "gone on without" not in caplog.text
    assert cluster.map(optional, ["private"])[0] == 0 and "gone on without your modules private, " in caplog.text


def test_an_ignored_module_is_missed_also_if_it_is_compiled(cluster, on_path, caplog):
    write({"tools/__init__.py": "", "tools/own.py": RIGHT, f"tools/fast{EXTENSION_SUFFIXES[0]}": ""})
    write_checkout({".gitignore": "*.so\nown.py"})
    on_path(".")

    def optional(name):
        with suppress(ImportError):
            importlib.import_module(name)

    for name, results in [(name, cluster.map(optional, [name], send=".")) for name in ("tools.own", "tools.fast")]:
        assert results[0] is None and f"gone on without your modules {name}, " in caplog.text
    write({".hodeiignore": "*.so\nown.py"})
    for name in ("tools.own", "tools.fast"):
        with pytest.raises(hodei.WorkerError, match=f"no module named '{name}'"):
            cluster.map(optional, [name], send=".", strict=True)[0]


@pytest.mark.parametrize("name", ["_version", "generated"])
@pytest.mark.parametrize("statement", ["from .{} import N", "from . import {}"])
def test_an_ignored_module_travels_with_its_package_or_the_error_says_how(cluster, on_path, tmp_path, name, statement):
    write({"tools/__init__.py": f"{statement.format(name)}\n{RIGHT}", f"tools/{name}.py": "N = 1", "tools/unused.py": ""})
    write_checkout({"tools/.gitignore": f"{name}.py\nunused.py"})
    on_path(".")
    tools = importlib.import_module("tools")
    assert cluster.map(lambda n: (tools.score(n), os.path.exists("tools/unused.py")), [1], send=[tools])[0] == (100, False)
    for results in [cluster.map(call, [1], send=".") for call in (tools.score, scoring("tools"))]:
        assert f"add the line `!/{name}.py` to {tmp_path}/tools/.hodeiignore" in str(results.failures()[0].exception)
    write({"tools/.hodeiignore": f"{name}.py"})
    assert f".hodeiignore excludes {name}.py" in str(cluster.map(tools.score, [1], send=[tools]).failures()[0].exception)


@pytest.mark.parametrize("statement", ["from .absent import N", "from . import absent"])
@pytest.mark.parametrize("is_cause", [False, True])
def test_reporting_a_failed_import_does_not_repeat_it(cluster, tmp_path_factory, statement, is_cause):
    imports = tmp_path_factory.mktemp("imports") / "count"
    write({"tools/__init__.py": f"with open({str(imports)!r}, 'a') as file: file.write('x')\n{statement}"})

    def call(_):
        try:
            importlib.import_module("tools")
        except ImportError as error:
            if is_cause:
                raise RuntimeError("no tools") from error
            raise

    [failure] = cluster.map(call, [0], send=".").failures()
    assert isinstance(failure.exception, RuntimeError if is_cause else ImportError)
    assert "absent" in failure.traceback and imports.read_text() == "x"


def test_imported_modules_of_an_ignored_directory_travel_with_their_package(cluster, on_path):
    write({"tools/__init__.py": "from .gen.deep import a", "tools/gen/__init__.py": "", "tools/gen/deep/a.py": "N = 7"})
    write_checkout({".gitignore": "gen/", "tools/gen/unused.py": "", "tools/gen/own.py": "", "tools/gen/.hodeiignore": "own.py"})
    on_path(".")
    tools = importlib.import_module("tools")
    importlib.import_module("tools.gen.own")
    [(number, names)] = cluster.map(lambda _: (tools.a.N, os.listdir("tools/gen")), [1], send=[tools])
    assert number == 7 and set(names) - {"__pycache__"} == {"__init__.py", "deep"}


def test_an_ignored_module_may_arrive_in_another_way(cluster, on_path, tmp_path):
    write_checkout({"shared.py": RIGHT, "src/named.py": RIGHT, "there/shared.py": RIGHT, ".gitignore": "shared.py\nnamed.py"})
    on_path(".")
    on_path("src")
    options = {"chunksize": 2, "send": [".", "src/named.py"], "env": {"PYTHONPATH": str(tmp_path / "there")}}
    assert list(cluster.map(lambda call: call(1), map(scoring, ["shared", "named"]), **options)) == [100, 100]


def test_modules_of_the_worker_and_of_the_call_are_not_compared(cluster, on_path, tmp_path):
    write({"here/utils.py": WRONG, "here/made.py": WRONG, "there/utils.py": RIGHT, "there/tool.py": "from utils import score"})
    on_path("here")

    def generating(n):
        Path("made.py").write_text("def score(n): return 7")
        return importlib.import_module("made").score(n)

    options = {"chunksize": 2, "send": "here/made.py", "env": {"PYTHONPATH": str(tmp_path / "there")}}
    assert list(cluster.map(lambda call: call(1), [scoring("tool"), generating], **options)) == [100, 7]


def test_a_subprocess_finds_an_editable_install(cluster, on_path, tmp_path):
    write({"project/src/model.py": RIGHT, "site-packages/model.pth": f"{tmp_path}/project/src\n"})
    on_path("site-packages")
    on_path("project/src")
    assert cluster.map(lambda code: subprocess.call([sys.executable, "-c", code]), ["import model"], send="project")[0] == 0


def test_a_module_that_autoreload_has_patched(on_path, monkeypatch):
    write({"model.py": "import math\nSCALE = 1\ndef score(n): return n\n"})
    on_path(".")
    model, function = importlib.import_module("model"), "def score(n): return math.floor(SCALE * n)\n"
    write({"model.py": (edited := f"import math\nSCALE = 2\n{function}")})
    reloader = SimpleNamespace(deduper_reloader=SimpleNamespace(source_by_modname={"model": edited}))
    shell = SimpleNamespace(magics_manager=SimpleNamespace(registry={"AutoreloadMagics": SimpleNamespace(_reloader=reloader)}))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    exec(compile(function, model.__file__, "exec"), vars(model))
    assert running(model) is None
    model.SCALE = 2
    assert running(model) == edited


def test_an_open_executor_notices_autoreload(on_path, monkeypatch):
    write({"model.py": WRONG})
    on_path(".")
    model, sources = importlib.import_module("model"), {"model": WRONG}
    reloader = SimpleNamespace(deduper_reloader=SimpleNamespace(source_by_modname=sources))
    shell = SimpleNamespace(magics_manager=SimpleNamespace(registry={"AutoreloadMagics": SimpleNamespace(_reloader=reloader)}))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    environment = _environment.Environment({"send": "."})
    for patched, on_disk in [(RIGHT, RIGHT), ("def score(n): return -n", "")]:
        environment.current()
        sources["model"] = patched
        write({"model.py": on_disk})
        exec(compile(patched, model.__file__, "exec"), vars(model))
        assert environment.current().code.reloaded == {"model.py": patched.encode()}


def test_a_module_travels_as_it_was_imported_until_it_is_reloaded(cluster, on_path, caplog):
    write({"model.py": WRONG, "data": "old"})
    on_path(".")
    model = importlib.import_module("model")

    def result():
        return cluster.map(lambda n: (model.score(n), Path("data").read_text()), [1], send=".")[0]

    write({"model.py": RIGHT, "data": "new"})
    assert result() == (1, "new")
    os.remove("model.py")
    assert result() == (1, "new")
    write({"model.py": RIGHT})
    importlib.reload(model)
    assert result() == (100, "new") and not caplog.messages


def test_a_removed_module_stays_here_if_it_is_ignored(on_path):
    write_checkout({"private.py": RIGHT, ".gitignore": "private.py"})
    on_path(".")
    importlib.import_module("private")
    os.remove("private.py")
    assert not _environment.Environment({"send": "."})._sources


def test_an_edited_module_fails_if_its_imported_source_is_unknown(cluster, on_path):
    write({"model.py": WRONG})
    on_path(".")
    model = importlib.import_module("model")
    # As if the client had imported it before the package.
    del _sources.recorder._sources["model"]
    write({"model.py": RIGHT})
    results = cluster.map(model.score, [1], send=".")
    with pytest.raises(hodei.WorkerError, match=r"'model'.* edited after the client imported it"):
        results[0]
    assert cluster.map(abs, [-1], send=".")[0] == 1
    assert list(results.retry(importlib.reload(model).score)) == [100]


def test_a_retry_keeps_the_code_of_its_map(cluster, on_path):
    write({"src/model.py": "import os\ndef score(n): return os.environ['SCORE']\n"})
    on_path("src")
    model = importlib.import_module("model")
    results = cluster.map(model.score, [1], send=".").wait()
    write({"src/model.py": WRONG})
    importlib.reload(model)
    assert list(results.retry(env={"SCORE": "old code"})) == ["old code"]


def test_an_executor_follows_a_reload(cluster, on_path, caplog):
    write({"model.py": WRONG})
    on_path(".")
    with cluster.executor(send=".", warm=True) as pool:
        model = importlib.import_module("model")
        assert pool.submit(model.score, 1).result() == 1
        write({"model.py": "from added import score", "added.py": RIGHT})
        importlib.invalidate_caches()
        assert pool.submit(model.score, 1).result() == 1
        importlib.reload(model)
        assert pool.submit(scoring("model"), 1).result() == 100 and not caplog.messages


def test_an_executor_keeps_its_other_files_and_does_not_warn(cluster, on_path, caplog):
    write({"model.py": WRONG, "config.yaml": "old"})
    on_path(".")
    score = scoring("model")
    with cluster.executor(send=".") as pool:
        write({"model.py": RIGHT, "config.yaml": "new"})
        for _ in range(2):
            assert pool.submit(lambda: (score(1), Path("config.yaml").read_text())).result() == (1, "old")
    assert not caplog.messages


def test_an_executor_notices_a_new_module_that_is_not_sent(on_path):
    on_path(".")
    environment = _environment.Environment({})
    environment.current()
    for file, name in (("late.py", "late"), ("space/one.py", "space.one"), ("space/two.py", "space.two")):
        write({file: RIGHT})
        importlib.invalidate_caches()
        assert name in environment.current().code.table.modules


def test_a_warm_process_does_not_outlast_an_edit_on_a_shared_file_system(cluster, on_path, tmp_path):
    write({"model.py": WRONG})
    on_path(".")
    with cluster.executor(warm=True, env={"PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}) as pool:
        assert pool.submit(scoring("model"), 1).result() == 1
        write({"model.py": RIGHT})
        assert pool.submit(scoring("model"), 1).result() == 100


def test_an_expected_import_keeps_the_table(on_path):
    write({"model.py": RIGHT})
    on_path(".")
    environment = _environment.Environment({"send": "."})
    inputs = environment.current()
    importlib.import_module("model")
    assert environment.current() is inputs


MODULE = """import functools
SCALE = 2
TABLE = list(range(3))
_cache = None
def score(n, shift=1): return SCALE * n + shift
@functools.cache
def cached(): return 5
class Model:
    @property
    def size(self): return 7
"""


@pytest.mark.parametrize("was_recorded", [True, False])
@pytest.mark.parametrize(
    ("old", "new", "matters"),
    [
        ("import", "# A comment.\n\nimport", False),
        ("shift=1):", "shift=1):\n    'A docstring.'\n   ", False),
        ("class Model", "def added(): pass\nclass Model", False),
        ("SCALE = 2", "SCALE = 3", True),
        ("shift=1", "shift=2", True),
        ("+ shift", "- shift", True),
        ("return 5", "return 5.0", True),
        ("return 7", "return 8", True),
        ("return 7", "return (", True),
    ],
)
def test_which_edits_matter(on_path, old, new, matters, was_recorded):
    write({"model.py": MODULE})
    on_path(".")
    model = importlib.import_module("model")
    write({"model.py": MODULE.replace(old, new)})
    if was_recorded:
        source = _sources.recorder.running_source("model", model.__file__)
        assert source.data.decode() == MODULE and bool(_sources.equivalent_digests("model", model.__file__, source)) != matters
    else:
        assert running(model, _sources.Recorder()) == (None if matters else MODULE.replace(old, new))


def test_edits_that_only_the_recorded_source_shows(on_path):
    write({"model.py": MODULE})
    on_path(".")
    model = importlib.import_module("model")
    model._cache = "filled"
    # As IPython's autoreload does.
    patched, edited = {}, MODULE.replace("+ shift", "- shift")
    write({"model.py": edited})
    exec(compile(edited, model.__file__, "exec"), patched)
    model.score.__code__ = patched["score"].__code__
    assert running(model) == edited
    write({"model.py": edited.replace("range(3)", "range(4)")})
    assert running(model) == edited


def test_a_module_that_is_loaded_from_its_path_again(tmp_path):
    for scale in (2, 3):
        write({"model.py": f"SCALE = {scale}"})
        spec = importlib.util.spec_from_file_location("model", tmp_path / "model.py")
        sys.modules["model"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules["model"])
        assert running(sys.modules["model"]) == f"SCALE = {scale}"


def test_the_search_for_modules_is_bounded(on_path):
    write({"model.py": RIGHT, "loop/inner.py": RIGHT})
    os.symlink(".", "loop/left")
    os.symlink(".", "loop/right")
    on_path(".")
    modules = _modules.Survey(_sent.Sent([])).table([]).modules
    assert "model" in modules and sum(name.startswith("loop") for name in modules) < _modules.MAX_NAMESPACE_ENTRIES


def test_another_version_of_an_imported_package_warns_once_or_is_refused(cluster, on_path, tmp_path, caplog):
    for directory, version in (("here/site-packages", "2.0"), ("there", "1.0")):
        installed(directory, "unit_tools", version, {"units/__init__.py": WRONG + f"# {version}"})
        installed(directory, "unused", version, {"unused.py": ""})
        installed(directory, "equal", "3", {"equal.py": WRONG})
    on_path("here/site-packages")
    results = cluster.map(lambda call: call(1), map(scoring, ["equal", "units", "units"]), env={"PYTHONPATH": str(tmp_path / "there")})
    assert list(results) == list(results) == [1, 1, 1]
    assert [message.split(": ")[2] for message in caplog.messages] == ["unit-tools 1.0 (here 2.0); pin yours with requirements="]
    options = {"env": {"PYTHONPATH": str(tmp_path / "there")}, "send": ".", "strict": True}
    write({".hodeiignore": "here\nthere"})
    assert "add ['unit-tools'] to may_differ=" in str(cluster.map(scoring("units"), [1], **options).failures()[0].exception)
