/* Sums the ranks' numbers, and prints the result with each rank's host. With a file as argument, it repeats that until the file exists. */
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

#include "barrier.h"

int main(int argc, char **argv) {
    int rank, ranks, sum, length, done = 0;
    char host[MPI_MAX_PROCESSOR_NAME];
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    MPI_Get_processor_name(host, &length);
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("%d of %d on %s: %d\n", rank, ranks, host, sum);
    fflush(stdout);
    while (argc > 1 && !done) {
        int exists = access(argv[1], F_OK) == 0;
        MPI_Allreduce(&exists, &done, 1, MPI_INT, MPI_MAX, MPI_COMM_WORLD);
        usleep(200000);
    }
    /* With MPICH 4.0 on UCX over TCP, MPI_Finalize can hang if one rank enters it while another is in an earlier call. */
    wait_for_all(ranks);
    return MPI_Finalize();
}
