"""Submits an array, a job on two machines, and a job that reaches its time limit. Prints what they return."""

import os
import time

import submitit


def square(number: int) -> int:
    return number * number


def place() -> tuple[int, int, int]:
    environment = submitit.JobEnvironment()
    return environment.global_rank, environment.node, environment.num_nodes


class Training(submitit.helpers.Checkpointable):
    """The first attempt outlasts its time limit. Only the checkpoint tells the second that it has begun."""

    def __init__(self) -> None:
        self.has_begun = False

    def __call__(self) -> str:
        if not self.has_begun:
            self.has_begun = True
            time.sleep(600)
        return f"resumed, restarts {os.environ['SLURM_RESTART_COUNT']}"


def executor(**parameters: int) -> submitit.AutoExecutor:
    chosen = submitit.AutoExecutor(folder="logs")
    chosen.update_parameters(**parameters)
    return chosen


def main() -> None:
    print("executor:", type(executor()._executor).__name__)
    training = executor(timeout_min=1, slurm_signal_delay_s=30).submit(Training())
    squares = executor(slurm_array_parallelism=2).map_array(square, range(4))
    ranks = executor(nodes=2, tasks_per_node=1).submit(place)
    print("squares:", [job.result() for job in squares])
    print("task:", squares[-1].job_id)
    print("ranks:", ranks.results())
    print("training:", training.result())


if __name__ == "__main__":
    main()
