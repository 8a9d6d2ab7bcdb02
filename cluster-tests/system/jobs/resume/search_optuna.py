"""An Optuna study in SQLite. It keeps its database open, and SIGTERM kills it."""

import time

import optuna


def objective(trial: optuna.Trial) -> float:
    x: float = trial.suggest_float("x", -10, 10)
    time.sleep(1)
    return (x - 2) ** 2


def count_complete(study: optuna.Study) -> int:
    return len(study.get_trials(states=[optuna.trial.TrialState.COMPLETE]))


def report(study: optuna.Study, _trial: optuna.trial.FrozenTrial) -> None:
    print("saved", count_complete(study))


def main() -> None:
    study = optuna.create_study(study_name="parabola", storage="sqlite:///ckpt/study.db", load_if_exists=True)
    print("resumed from", count_complete(study))
    study.optimize(objective, callbacks=[report])


main()
