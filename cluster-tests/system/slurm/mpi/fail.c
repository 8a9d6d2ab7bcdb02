/* The last rank fails in the way that the argument names, while the others wait. */
#include <mpi.h>
#include <signal.h>
#include <string.h>
#include <unistd.h>

#include "barrier.h"

int main(int argc, char **argv) {
    int rank, ranks;
    MPI_Comm children;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    MPI_Barrier(MPI_COMM_WORLD);
    /* A rank that is still inside MPI would notice the failure, and might report its own abort first. */
    wait_for_all(ranks);
    while (rank < ranks - 1) pause();

    if (!strcmp(argv[1], "abort")) MPI_Abort(MPI_COMM_WORLD, 7);
    if (!strcmp(argv[1], "kill")) raise(SIGKILL);
    if (!strcmp(argv[1], "spawn")) {
        MPI_Comm_set_errhandler(MPI_COMM_SELF, MPI_ERRORS_RETURN);
        int error = MPI_Comm_spawn("/bin/true", MPI_ARGV_NULL, 1, MPI_INFO_NULL, 0, MPI_COMM_SELF, &children, MPI_ERRCODES_IGNORE);
        if (error != MPI_SUCCESS) _exit(8);
    }
    return 0;
}
