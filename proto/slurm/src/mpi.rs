//! The option `--mpi`, and the variables that tie a process to an MPI world.

/// What `--mpi=list` prints.
pub const TYPES: &str = "MPI plugin types are...\n\tnone\n\tpmi2\n\tpmix\n";

/// The name prefixes of the variables that `srun` and `mpirun` give to a rank. Settings such as `PMIX_MCA_*` are the
/// user's, and are not listed.
const WORLD_PREFIXES: &str = "PMI_FD PMI_ID PMI_JOBID PMI_PORT PMI_RANK PMI_SIZE MPIR_CVAR_PMI_VERSION MPI_LOCAL \
    PMIX_BFROP_ PMIX_DSTORE_ PMIX_GDS_MODULE PMIX_HOSTNAME PMIX_ID PMIX_NAMESPACE PMIX_RANK PMIX_SECURITY_MODE \
    PMIX_SERVER_ OMPI_COMM_WORLD_";

/// Whether this value of `--mpi` makes a step one MPI world. A world serves all protocols at once.
pub fn is_enabled(value: &str) -> Result<bool, &'static str> {
    match value {
        "none" => Ok(false),
        _ if value == "pmi2" || value.starts_with("pmix") => Ok(true),
        _ => Err("expected pmix, pmi2 or none"),
    }
}

/// Whether the variable describes a process as a rank of an MPI world.
pub fn is_world_variable(name: &str) -> bool {
    WORLD_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
}
