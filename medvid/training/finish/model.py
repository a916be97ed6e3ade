"""Complete the trained model: load its best weights, run the post-training fits, and write the model file."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import cast

from medvid.evaluation.output_cache import OutputCache
from medvid.fitting.session import Session
from medvid.fitting.steps import run_fitting_steps
from medvid.own.fingerprints.model_files import fingerprint_trained_model
from medvid.prediction.position_dependence import depends_on_position
from medvid.training.followed_method import record_epochs
from medvid.training.trial.rebuilding import verify_model_file
from medvid_core.cases import Case
from medvid_core.errors import ConfigError
from medvid_core.io import checkpoint
from medvid_core.models.build import get_model_info, update_model_info
from medvid_core.models.saving import write_model
from medvid_core.runs.stored import StoredRun
from medvid_core.training.trainer import Strategy


def load_best_weights(session: Session, strategy: Strategy, cache: OutputCache) -> Session:
    """Return a session whose network is unsharded, has the best weights, and is scored through the cache."""
    session.accelerator.wait_for_everyone()
    tensors, _ = checkpoint.read(session.run.directory / StoredRun.BEST)
    network = strategy.gather_weights(session.network)
    network.load_state_dict(tensors, strict=session.base is None)
    cache.attach(network.eval())
    if session.state.best_step != session.batches.last_step:  # the cache holds the outputs of the last weights
        cache.invalidate()
    return replace(session, network=cache.network, scorer=replace(session.scorer, run_network=cache.run))


def fit_after_training(session: Session, cases: Sequence[Case], cache: OutputCache) -> None:
    """Run the post-training fits, and write the model file. ``cases`` are those that will be scored."""
    record_epochs(session)
    run_fitting_steps(session, cache)
    _check_position_dependence(session, cases)
    save_model(session)
    _check_model_file(session)
    _update_best_checkpoint_header(session)


def _check_position_dependence(session: Session, cases: Sequence[Case]) -> None:
    """Record in the model whether shifting the windows changes its predictions. If so, every use of it warns."""
    scorer = session.scorer
    if scorer.prompter:  # a prompted model gets its prompts from the annotations, so it is not tested
        return
    is_dependent = _compute_in_main_process(
        session, lambda: depends_on_position(session.abilities, cases, scorer.windows)
    )
    if is_dependent is not None:
        update_model_info(session.network, depends_on_position=is_dependent)


def save_model(session: Session) -> None:
    """Write the model file, in the main process only."""
    if session.run.main:
        fingerprint = fingerprint_trained_model(session.network)
        write_model(session.network, session.run.stored.model_file, fingerprint, session.base)


def _check_model_file(session: Session) -> None:
    """Check that the model file reproduces the trained network. If not, delete it and raise a ConfigError."""
    problem = _compute_in_main_process(session, lambda: verify_model_file(session))
    if problem:
        if session.run.main:
            session.run.stored.model_file.unlink()
        best = session.run.directory / StoredRun.BEST
        raise ConfigError(f"{problem} Then train again. This run is not scored; its weights are in {best}.")


def _update_best_checkpoint_header(session: Session) -> None:
    """Copy the training videos' appearance statistics into the best checkpoint, since users may predict with it."""
    info = get_model_info(session.network)
    best = session.run.directory / StoredRun.BEST
    # `pictures` are the statistics for out-of-distribution detection, and `form` those for test-time normalisation.
    if session.run.main and (info.pictures or info.form):
        tensors, header = checkpoint.read(best)
        training = replace(session.info, pictures=info.pictures, form=info.form).to_header()["training"]
        checkpoint.write(best, tensors, header | {"training": training})


def _compute_in_main_process[T](session: Session, compute: Callable[[], T]) -> T:
    """Call ``compute`` in the main process only, and return its result in every process."""
    with session.stop.waiting():
        result = compute() if session.run.main else None
        return cast(T, session.accelerator.gather_objects(result)[0])
