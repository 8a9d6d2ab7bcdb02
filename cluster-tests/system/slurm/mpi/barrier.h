/* A barrier without MPI, through a file in the current directory. */
#include <fcntl.h>
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static void wait_for_all(int ranks) {
    char name[64];
    snprintf(name, sizeof name, "finished-%s", getenv("SLURM_JOB_ID"));
    int file = open(name, O_WRONLY | O_CREAT | O_APPEND, 0644);
    if (write(file, ".", 1) != 1) MPI_Abort(MPI_COMM_WORLD, 1);
    /* Earlier programs of the job have written whole rounds. */
    off_t end_of_round = (lseek(file, 0, SEEK_CUR) + ranks - 1) / ranks * ranks;
    while (lseek(file, 0, SEEK_END) < end_of_round) usleep(10000);
    close(file);
}
