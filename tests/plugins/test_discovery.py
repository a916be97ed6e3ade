"""Whatever is wrong with a plugin costs that plugin alone, and is said: distribution, stage, cause."""

import pickle
import warnings

import pytest

from medvid.cli.main import require_healthy_plugins
from medvid.own.callbacks import register_callbacks
from medvid_core import hookspecs, plugins
from medvid_core.config.settings import ClipConfig
from medvid_core.errors import DataError, MedvidError, PluginError
from medvid_core.observers import Observers
from medvid_core.plugins import load_registry, normalise_name
from medvid_core.specs import ModelSpec, resolve

FAULTS = {
    "syntax-error": ("def (", "import", ("SyntaxError", "syntax_error.py, line 1")),
    "import-error": ("raise RuntimeError('no licence file')", "import", ("RuntimeError: no licence file",)),
    "missing-dependency": (
        "import no_such_library",
        "import",
        ("ModuleNotFoundError", "'no_such_library'"),
    ),
    "exit-at-import": ("import sys; sys.exit('goodbye')", "import", ("SystemExit: goodbye",)),
    "newer-minor": (
        "MEDVID_PLUGIN_API = (2, 99)",
        "api",
        ("PluginError", "(2, 99)", "(2, 11)", "Upgrade medvid-core"),
    ),
    "newer-major": (
        "MEDVID_PLUGIN_API = (3, 0)",
        "api",
        ("PluginError", "(3, 0)", "(2, 11)", "Upgrade medvid-core"),
    ),
    "older-major": (
        "MEDVID_PLUGIN_API = (0, 9)",
        "api",
        ("PluginError", "(0, 9)", "(2, 11)", "Upgrade the plugin"),
    ),
    "without-api": (
        "x = 1",
        "api",
        ("PluginError", "MEDVID_PLUGIN_API", "None", "(2, 11)"),
    ),
    "text-api": (
        "MEDVID_PLUGIN_API = '1.0'",
        "api",
        ("PluginError", "MEDVID_PLUGIN_API", "'1.0'", "(2, 11)"),
    ),
    "misspelt-hook": (
        "{head}@hookimpl\ndef medvid_modells():\n    return [model('a')]",
        "hooks",
        ("PluginError", "no hook 'medvid_modells'", "'medvid_models'"),
    ),
    "unmarked-hook": (
        "{head}def medvid_models():\n    return [model('a')]",
        "hooks",
        ("PluginError", "'medvid_models'", "@hookimpl"),
    ),
    "wrapped-provider": (
        "{head}@hookimpl(wrapper=True)\ndef medvid_models():\n    return (yield)",
        "medvid_models",
        ("PluginError", "only observers", "wrapped"),
    ),
    "panic-in-hook": (
        "{head}class PanicException(BaseException):\n    pass\n"
        "@hookimpl\ndef medvid_models():\n    raise PanicException('index out of range')",
        "medvid_models",
        ("PanicException: index out of range",),
    ),
    "misspelt-prefix": (
        "{head}@hookimpl\ndef medvd_models():\n    return [model('a')]",
        "hooks",
        ("PluginError", "no hook 'medvd_models'", "'medvid_models'"),
    ),
    "unknown-argument": (
        "{head}@hookimpl\ndef medvid_run_started(run, colour):\n    pass",
        "register",
        ("PluginValidationError", "'unknown-argument:plugin'", "'medvid_run_started'"),
    ),
    "raising-hook": (
        "{head}@hookimpl\ndef medvid_models():\n    raise KeyError('weights')",
        "medvid_models",
        ("KeyError: 'weights'",),
    ),
    "exiting-hook": (
        "{head}@hookimpl\ndef medvid_models():\n    raise SystemExit(3)",
        "medvid_models",
        ("SystemExit: 3",),
    ),
    "half-way-hook": (
        "{head}@hookimpl\ndef medvid_models():\n    yield model('a')\n    raise ValueError('no more')",
        "medvid_models",
        ("ValueError: no more",),
    ),
    "wrong-type": (
        "{head}@hookimpl\ndef medvid_models():\n    return [{{'name': 'a'}}]",
        "medvid_models",
        ("TypeError", "dict", "expected ModelSpec"),
    ),
    "wrong-spec": (
        "{head}@hookimpl\ndef medvid_losses():\n    return [model('a')]",
        "medvid_losses",
        ("TypeError", "ModelSpec", "expected LossSpec"),
    ),
    "none-hook": (
        "{head}@hookimpl\ndef medvid_models():\n    pass",
        "medvid_models",
        ("TypeError", "None", "list of ModelSpec"),
    ),
    "bare-spec": (
        "{head}@hookimpl\ndef medvid_models():\n    return model('a')",
        "medvid_models",
        ("TypeError", "a ModelSpec", "list of ModelSpec"),
    ),
    "wrong-argument": (
        "{head}@hookimpl\ndef medvid_models():\n    return [ModelSpec(phase_of_moon='a')]",
        "medvid_models",
        ("TypeError", "ModelSpec", "'phase_of_moon'"),
    ),
    "same-name-twice": (
        "{head}@hookimpl\ndef medvid_models():\n    return [model('a-b'), model('A_b')]",
        "medvid_models",
        ("PluginError", "'A_b'", "twice"),
    ),
    "text-card": (
        "{head}@hookimpl\ndef medvid_metrics():\n    return [MetricSpec(name='a', tasks=(), build='m:b', card='text')]",
        "medvid_metrics",
        ("TypeError", "card='text'", "'a'", "Card"),
    ),
    "number-name": (
        "{head}@hookimpl\ndef medvid_models():\n    return [model(3)]",
        "medvid_models",
        ("TypeError", "name=3", "ModelSpec", "text"),
    ),
    "text-tasks": (
        "{head}@hookimpl\ndef medvid_metrics():\n    return [MetricSpec(name='a', tasks='segmentation', build='m:b')]",
        "medvid_metrics",
        ("TypeError", "tasks='segmentation'", "'a'", "tuple"),
    ),
}


@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.filterwarnings("ignore:.*works without this plugin")
def test_fault_is_reported_and_the_rest_stays_usable(assert_mentions, site, good, head, name):
    text, stage, facts = FAULTS[name]
    site.add(name, text.format(head=head))
    site.add("a-good-one", good("first"))
    site.add("z-good-one", good("last"))
    registry = site.load()
    (problem,) = registry.problems
    assert (problem.distribution, problem.stage) == (name, stage)
    assert_mentions(problem.cause, *facts)
    assert "\n" not in problem.cause
    assert_mentions(problem, name, f"'{stage}'", problem.cause)
    assert [spec.name for spec in registry.specs(ModelSpec)] == ["first", "last"]
    assert registry.find("model", "first").full_name == "a-good-one/first"


def test_a_plugin_with_an_unknown_hook_is_not_left_out_silently(site, good):
    site.add("old-one", good("old") + "@hookimpl\ndef medvid_crop():\n    pass\n")
    site.add("good-one", good("fine"))
    told = "Plugin old-one failed .* there is no hook 'medvid_crop'"
    with pytest.warns(UserWarning, match=f"{told}.* works without this plugin"):
        registry = site.load()
    assert [spec.name for spec in registry.specs(ModelSpec)] == ["fine"]
    with pytest.raises(PluginError, match=told):
        registry.find("model", "old")
    with pytest.raises(PluginError, match=told):
        require_healthy_plugins(registry)


def test_nor_is_one_with_an_unknown_argument(site, head):
    site.add("old-one", head + "@hookimpl\ndef medvid_measure(case, read_mask):\n    pass\n")
    with pytest.warns(UserWarning, match=r"Plugin old-one failed .* 'medvid_measure'.* works without this plugin"):
        assert not site.load().manager.get_plugins()


def test_a_tracker_or_callback_with_an_unknown_hook_is_refused():
    class Copier:
        @hookspecs.hookimpl
        def medvid_checkpoint_saved(self, path):
            pass

    told = "there is no hook 'medvid_checkpoint_saved'"
    with pytest.raises(PluginError, match=told):
        Observers(load_registry([]), {"copier": Copier()})
    with pytest.raises(PluginError, match=told), register_callbacks([Copier()]):
        pass


@pytest.mark.filterwarnings("ignore:.*works without this plugin")
def test_all_faults_at_once(assert_mentions, site, good, head):
    for name, (text, _, _) in FAULTS.items():
        site.add(name, text.format(head=head))
    site.add("good-one", good("fine"))
    registry = site.load()
    assert sorted(problem.distribution for problem in registry.problems) == sorted(FAULTS)
    for problem in registry.problems:
        _, stage, facts = FAULTS[problem.distribution]
        assert problem.stage == stage
        assert_mentions(problem.cause, *facts)
    assert [spec.name for spec in registry.specs(ModelSpec)] == ["fine"]


def test_one_bad_hook_leaves_the_others_of_its_plugin(site, head):
    models = "@hookimpl\ndef medvid_models():\n    return [model('kept')]\n"
    losses = "@hookimpl\ndef medvid_losses():\n    return None\n"
    site.add("half-good", head + models + losses)
    registry = site.load()
    assert [p.stage for p in registry.problems] == ["medvid_losses"]
    assert registry.find("model", "kept").distribution == "half-good"


def test_faulty_plugin_observes_nothing(site, head):
    observer = "@hookimpl\ndef medvid_run_started(run):\n    run.append(__name__)\n"
    site.add("sound", head + observer)
    site.add("faulty", head + observer + "raise SystemExit")
    registry = site.load()
    assert [(problem.distribution, problem.stage) for problem in registry.problems] == [("faulty", "import")]
    notified = []
    Observers(registry).notify("medvid_run_started", run=notified, cases=(), clip=ClipConfig())
    assert notified == ["sound"]


@pytest.mark.filterwarnings("ignore:.*works without this plugin")
def test_a_plugin_that_fails_to_register_observes_nothing(site, head):
    """Its sound hooks go with the bad one, whichever comes first."""
    site.add(
        "watcher",
        head + "@hookimpl\ndef medvid_evaluated(run):\n    pass\n"
        "@hookimpl\ndef medvid_run_started(run, colour):\n    pass\n"
        "@hookimpl\ndef medvid_step_ended(run):\n    pass\n",
    )
    registry = site.load()
    assert [problem.stage for problem in registry.problems] == ["register"]
    assert registry.manager.get_plugins() == set()
    for hook in ("medvid_evaluated", "medvid_run_started", "medvid_step_ended"):
        assert getattr(registry.manager.hook, hook).get_hookimpls() == []


@pytest.mark.parametrize("error", ["RuntimeError", "SystemExit", "ImportError"])
def test_a_part_that_cannot_be_imported_is_a_plugin_error(site, error):
    """Whatever a heavy module raises as it is imported: the text names the reference and the cause."""
    site.add("heavy", f"raise {error}('no licence')")
    with pytest.raises(PluginError, match=f"^Cannot import 'heavy:build': {error}: no licence\\.$"):
        resolve("heavy:build")


def test_the_same_name_in_two_plugins(site, good):
    site.add("one", good("vessel-net"))
    site.add("two", good("vessel_net"))
    registry = site.load()
    with pytest.raises(PluginError, match=r"'vessel-net'.*several plugins.*one/vessel-net.*two/vessel_net"):
        registry.find("model", "vessel-net")
    assert registry.find("model", "one/vessel-net").distribution == "one"
    assert registry.find("model", "Two/Vessel_Net").distribution == "two"
    assert registry.problems == []


def test_names_compare_without_case_and_with_either_dash(site, good):
    site.add("good-one", good("vessel-net"))
    registry = site.load()
    for name in ("vessel-net", "vessel_net", "Vessel_Net", "good_one/vessel-net"):
        assert registry.find("model", name).spec.name == "vessel-net"
    assert normalise_name("A_b-C") == "a-b-c"


def test_unknown_name_gets_the_closest_and_the_problems(site, good, head):
    site.add("good-one", good("two-stream"))
    site.add("broken-one", "import no_such_library")
    message = r"'two-streem'.*mean 'two-stream'.*Known: two-stream.*\n.*broken-one.*'import'.*'no_such_library'"
    with pytest.raises(PluginError, match=message):
        site.load().find("model", "two-streem")


def test_unknown_name_with_nothing_installed():
    with pytest.raises(PluginError, match=r"^No loss is called 'x'\. Known: none\.$"):
        load_registry([]).find("loss", "x")


def test_strict_plugins(site, good):
    site.add("good-one", good("fine"))
    require_healthy_plugins(site.load())
    site.add("broken-one", "import no_such_library")
    with pytest.raises(PluginError, match=r"broken-one.*'import'.*ModuleNotFoundError.*'no_such_library'"):
        require_healthy_plugins(site.load())


def test_discovery_is_repeatable(site, good):
    site.add("one", good("a"))
    site.add("two", "import no_such_library")
    first, second = site.load(), site.load()
    assert first.provided == second.provided
    assert first.problems == second.problems


def test_a_plugin_may_ask_for_the_plugins_as_it_is_imported(site, good, monkeypatch):
    site.add("curious", "from medvid_core import hookspecs, plugins\nplugins.registry()\n" + good("own"))
    site.add("good-one", good("other"))
    plugins.registry.cache_clear()
    try:
        registry = plugins.registry()
        assert {"curious/own", "good-one/other"} <= {entry.full_name for entry in registry.provided["model"]}
        assert registry.problems == []
        assert plugins.registry() is registry
    finally:
        plugins.registry.cache_clear()


def test_order_does_not_depend_on_where_plugins_lie(site, good):
    for name in ("b", "c", "a"):
        site.add(name, good(f"model-{name}"))
    assert [entry.full_name for entry in site.load().provided["model"]] == ["a/model-a", "b/model-b", "c/model-c"]


def test_specs_survive_pickling():
    for entries in plugins.registry().provided.values():
        assert pickle.loads(pickle.dumps(entries)) == entries


OBSERVER = """
calls = []
@hookimpl
def medvid_step_ended(step):
    calls.append(step)
@hookimpl
def medvid_run_started():
    calls.append("started")
"""

FAILING = """
calls = []
class Panic(BaseException):
    pass
@hookimpl
def medvid_step_ended(step):
    calls.append(step)
    raise {error}
@hookimpl
def medvid_run_started(run):
    calls.append(run)
"""


def observe(site, **options):
    registry = site.load()
    assert registry.problems == []
    return Observers(registry, **options)


def test_observers_get_only_what_they_declare(site, head):
    site.add("watcher", head + OBSERVER)
    observers = observe(site)
    observers.notify("medvid_run_started", run="run", cases=(), clip=ClipConfig())
    observers.notify("medvid_step_ended", run="run", step=7, values={"loss": 1.0})
    import watcher

    assert watcher.calls == ["started", 7]


@pytest.mark.parametrize(
    "error", ["ValueError('disc full')", "SystemExit('disc full')", "Panic('disc full')", "StopIteration('disc full')"]
)
def test_observer_that_raises_is_dropped_after_one_report(site, head, error):
    site.add("failing", head + FAILING.format(error=error))
    site.add("watcher", head + OBSERVER)
    observers = observe(site)
    kind = error.partition("(")[0]
    with pytest.warns(UserWarning, match=f"failing:plugin.*medvid_step_ended.*{kind}: disc full.*not called again"):
        observers.notify("medvid_step_ended", run="run", step=1, values={})
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        observers.notify("medvid_step_ended", run="run", step=2, values={})
        observers.notify("medvid_run_started", run="run", cases=(), clip=ClipConfig())
    import failing
    import watcher

    assert failing.calls == [1, "run"]
    assert watcher.calls == [1, 2, "started"]


ORDERED = """
calls = []
@hookimpl
def medvid_run_started():
    calls.append("own")
@hookimpl(specname="medvid_run_started", tryfirst=True)
def before_others():
    calls.append("first")
@hookimpl(specname="medvid_run_started", wrapper=True)
def around():
    calls.append("before")
    result = yield
    calls.append("after")
    return result
@hookimpl(optionalhook=True)
def medvid_of_tomorrow():
    pass
@hookimpl(specname="medvid_models")
def networks():
    return [model("a")]
"""


def test_options_of_hooks_mean_what_pluggy_says(site, head):
    site.add("watcher", head + ORDERED)
    observe(site).notify("medvid_run_started", run="run", cases=(), clip=ClipConfig())
    import watcher

    assert watcher.calls == ["before", "first", "own", "after"]
    assert site.load().find("model", "a").distribution == "watcher"


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_wrapper_that_raises_is_dropped_too(site, head, when):
    """The observers that it wraps are called all the same."""
    body = {"before": "    raise ValueError('no')\n    yield", "after": "    yield\n    raise ValueError('no')"}[when]
    site.add("wrapping", head + f"@hookimpl(wrapper=True)\ndef medvid_run_started():\n{body}\n")
    site.add("watcher", head + OBSERVER)
    observers = observe(site)
    with pytest.warns(
        UserWarning, match="Plugin wrapping:plugin: the observer medvid_run_started raised ValueError: no"
    ):
        observers.notify("medvid_run_started", run="run", cases=(), clip=ClipConfig())
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        observers.notify("medvid_run_started", run="run", cases=(), clip=ClipConfig())
    import watcher

    assert watcher.calls == ["started", "started"]


def test_plugins_without_hooks_do_not_stand_in_each_others_way(site):
    site.add("one", "MEDVID_PLUGIN_API = (2, 0)")
    site.add("two", "MEDVID_PLUGIN_API = (2, 0)")
    observe(site).notify("medvid_run_started", run="run", cases=(), clip=ClipConfig())


def test_observers_are_silent_on_other_processes(site, head):
    site.add("watcher", head + OBSERVER)
    observe(site, enabled=False).notify("medvid_step_ended", run="run", step=1, values={})
    import watcher

    assert watcher.calls == []


def test_problems_are_medvid_errors():
    assert issubclass(PluginError, MedvidError)


@pytest.mark.parametrize("error", ["ValueError('no room')", "OSError('disc full')"])
def test_a_report_that_fails_ends_the_command(site, head, error):
    """Its user waits for it. What medvid itself says of data stays as it is."""
    site.add("picture", head + f"@hookimpl\ndef medvid_scored():\n    raise {error}")
    told = rf"^Plugin picture:plugin cannot show the result: {error.partition('(')[0]}: (no room|disc full)\. Tables"
    with pytest.raises(PluginError, match=told):
        observe(site).notify("medvid_scored", scored=None)


def test_an_error_of_the_data_in_a_report_stays_one(site, head):
    site.add(
        "picture",
        head + "from medvid_core import DataError\n@hookimpl\ndef medvid_predicted():\n    raise DataError('torn')",
    )
    with pytest.raises(DataError, match=r"^torn$"):
        observe(site).notify("medvid_predicted", predicted=None)
