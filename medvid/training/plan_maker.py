"""Make a new plan: benchmark training steps, let `medvid.planning` choose, and download the weights. Imports no torch.

A *plan* is the settings, and perhaps the pretrained weights, that are chosen automatically for ``preset=auto``. The
*draft* is the settings without a plan. If the chosen weights cannot be downloaded, another plan is made without them.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from medvid.planning.request import PlanRequest, Relative
from medvid.settings.plan import Plan
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import CheckpointError
from medvid_core.specs import Weights

if TYPE_CHECKING:
    from medvid_core.data.cases import Case


@dataclass
class PlanMaker:
    """Makes the plan of one run, or of several that share it.

    Attributes:
        options: the user's command line, or the arguments of the Python call.
        relatives: other models that will follow the same plan. It must suit the slowest and the largest of all.
        user_weights: the description of the weights that the user has named, if any.
        wants_random_weights: whether the user has requested random initialisation with ``--weights random``.
    """

    options: TrainingRequest
    relatives: Sequence[Relative]
    user_weights: Weights | None
    wants_random_weights: bool
    _fetched_by_name: dict[str, PlanAndWeights] = field(default_factory=dict, init=False)

    def make(self, plan_request: PlanRequest) -> Plan:
        """Plan, and plan again if the chosen weights cannot be downloaded. All processes get the main one's plan."""
        from medvid.planning.planner import assess, make_plan, reassess
        from medvid.system.devices import create_accelerator

        download_errors = {} if plan_request.is_preview else self._fetch_before_timing(plan_request)
        # The planner avoids the weights that are in `download_errors`.
        plan_request = replace(plan_request, download_errors=download_errors)
        candidates, statistics, machine = assess(plan_request, self._benchmark_plan)
        while True:
            plan = make_plan(plan_request, candidates, statistics, machine)
            accelerator = create_accelerator(plan_request.draft.config.train.precision)
            errors_by_process = accelerator.gather_objects(self._try_fetching(plan.weights))
            if not any(errors_by_process):
                main_plan: Plan = accelerator.gather_objects(plan)[0]
                return main_plan
            for process_errors in errors_by_process:
                download_errors |= process_errors
            plan_request = replace(plan_request, download_errors=download_errors)
            candidates, statistics, machine = reassess(
                plan_request, self._benchmark_plan, candidates, statistics, machine
            )

    def fetch_by_name(self, name: str) -> PlanAndWeights:
        """Return the weights that the model card lists under ``name``, and download them if necessary."""
        if name not in self._fetched_by_name:
            located = self.options.find_weights_by_name(name)
            self._fetched_by_name[name] = self.options.fetch_located_weights(located)
        return self._fetched_by_name[name]

    def _try_fetching(self, name: str) -> dict[str, CheckpointError]:
        """Call `fetch_by_name` unless the name is empty. Return ``{name: error}`` if that fails, and else ``{}``."""
        try:
            if name:
                self.fetch_by_name(name)
        except CheckpointError as error:
            return {name: error}
        return {}

    def _fetch_before_timing(self, plan_request: PlanRequest) -> dict[str, CheckpointError]:
        """Download what any plan would need, and return the errors by name."""
        from medvid.planning.method import list_method_files
        from medvid.planning.options import list_downloads
        from medvid.planning.suitable import list_method_candidates

        draft = plan_request.draft
        if draft.method:  # `train.method` follows a published method, which prescribes its files
            files = list_method_files(plan_request, list_method_candidates(plan_request))
            weights = files.pop("weights", None)
            weights_errors = self._try_fetching(weights.name if weights else "")
            return weights_errors | self.options.try_fetching(files.values())
        if self.wants_random_weights:  # `--weights random` also means: no downloads
            return {}
        weights_settings = draft.weights.settings if draft.weights else {}
        settings = {**weights_settings, **plan_request.user_settings}
        return self.options.try_fetching(list_downloads(draft.model.candidates, settings))

    def _benchmark_plan(self, plan: Plan, cases: Sequence[Case], seconds: float) -> dict[str, float]:
        """Benchmark a plan for about ``seconds``. Return each cost as its maximum over the model and its relatives."""
        from medvid.training.benchmark import benchmark_run

        weights_by_name = {weights.name: weights for weights in self.options.model_spec.card.weights}
        weights = weights_by_name.get(plan.weights, self.user_weights)
        options_per_model = self._list_options_per_model(plan)
        seconds_per_model = seconds / len(options_per_model)
        costs = [
            benchmark_run(model_options.compose(weights, plan), cases, seconds_per_model)
            for model_options in options_per_model
        ]
        # A network that fails in bfloat16, or runs out of memory, lacks some costs: then no plan may count on them.
        common_names = [name for name in costs[0] if all(name in model_costs for model_costs in costs)]
        return {name: max(model_costs[name] for model_costs in costs) for name in common_names}

    def _list_options_per_model(self, plan: Plan) -> list[TrainingRequest]:
        """Return the options with which the model, and then each of its relatives, is benchmarked."""
        options = self.options
        planned_settings = {key: value for choice in plan.choices for key, value in choice.settings.items()}
        if batch_size := planned_settings.get("train.batch_size"):  # it replaces the user's "auto"
            options = replace(options, settings=[*options.settings, f"train.batch_size={batch_size}"])
        options_per_model = [options]
        for relative in self.relatives:
            settings = [*options.settings, *relative.settings]
            options_per_model.append(replace(options, model=relative.model, settings=settings))
        return options_per_model
