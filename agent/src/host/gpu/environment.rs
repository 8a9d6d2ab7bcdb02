//! The variables that restrict a job to its GPUs. CUDA, and everything built on it, follows them. A job can change
//! them; only [`crate::host::gpu_isolation`] protects the devices themselves.

use std::collections::BTreeMap;

use super::{GpuId, sequential_names};

/// Tells a process which GPUs it may use. HIP reads it as well.
pub const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// Names a job's GPUs for container runtimes, which see all of the machine's GPUs.
pub const MACHINE_DEVICES: &str = "NVIDIA_VISIBLE_DEVICES";
/// The [lasting names](GpuId::lasting_name) of a job's GPUs.
pub const UUIDS: &str = "HODEI_GPU_UUIDS";
/// The variables with which JAX and TensorFlow are told how to take GPU memory. [`limit_memory`] sets the first of each.
const JAX_MEMORY: [&str; 4] = [
    "XLA_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_MEM_FRACTION",
    "XLA_PYTHON_CLIENT_PREALLOCATE",
    "XLA_PYTHON_CLIENT_ALLOCATOR",
];
const TENSORFLOW_MEMORY: [&str; 2] = ["TF_FORCE_GPU_ALLOW_GROWTH", "TF_GPU_ALLOCATOR"];

type Variables = Vec<(String, String)>;

/// The variables of a job that can open all of the machine's GPUs.
pub fn of(assigned: &[GpuId]) -> Variables {
    let names = names(assigned);
    from_lists(&names, &names, &lasting_names(assigned))
}

/// The variables of a job that can open no other GPU. CUDA counts only the GPUs that it can open.
pub fn isolated(assigned: &[GpuId]) -> Variables {
    // CUDA counts in the order of the bus, so sorting keeps the lists parallel.
    let mut assigned = assigned.to_vec();
    assigned.sort_by_key(|gpu| gpu.index.or_else(|| gpu.name.parse().ok()));
    from_lists(&sequential_names(assigned.len()), &names(&assigned), &lasting_names(&assigned))
}

/// The variables for GPUs that CUDA and the machine may know under different names.
pub fn from_lists(for_cuda: &[String], for_machine: &[String], uuids: &[String]) -> Variables {
    let variables = [
        (VISIBLE_DEVICES, for_cuda.join(",")),
        (MACHINE_DEVICES, if for_machine.is_empty() { "void".to_owned() } else { for_machine.join(",") }),
        (UUIDS, uuids.join(",")),
        // GPUs are numbered as nvidia-smi numbers them, not by speed.
        ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned()),
    ];
    variables.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Keeps JAX and TensorFlow from reserving most of a GPU of which the job has only some `hundredths`. A library is left
/// alone if the job's `environment` configures its memory: JAX even refuses to start with both names of its fraction.
///
/// PyTorch reserves nothing in advance, and its older releases reject an unknown option in `PYTORCH_CUDA_ALLOC_CONF`.
pub fn limit_memory(environment: &mut BTreeMap<String, String>, hundredths: u32) {
    // JAX gets nine tenths of the fraction, because the CUDA context lies outside of its pool.
    let jax_fraction = format!("0.{:03}", hundredths * 9);

    for (names, value) in [(&JAX_MEMORY[..], jax_fraction), (&TENSORFLOW_MEMORY[..], "true".to_owned())] {
        if !names.iter().any(|name| environment.contains_key(*name)) {
            environment.insert(names[0].to_owned(), value);
        }
    }
}

fn names(gpus: &[GpuId]) -> Vec<String> {
    gpus.iter().map(|gpu| gpu.name.clone()).collect()
}

fn lasting_names(gpus: &[GpuId]) -> Vec<String> {
    gpus.iter().map(|gpu| gpu.lasting_name().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_sees_only_its_own_gpus() {
        let values = |variables: Variables| variables.into_iter().map(|(_, value)| value).collect::<Vec<_>>();
        let gpus = [("3", "GPU-c"), ("1", "GPU-a")]
            .map(|(name, uuid)| GpuId { uuid: Some(uuid.to_owned()), ..GpuId::named(name) });

        assert_eq!(values(of(&gpus)), ["3,1", "3,1", "GPU-c,GPU-a", "PCI_BUS_ID"]);
        assert_eq!(values(isolated(&gpus)), ["0,1", "1,3", "GPU-a,GPU-c", "PCI_BUS_ID"]);
        assert_eq!(values(of(&[])), ["", "void", "", "PCI_BUS_ID"]);
    }

    #[test]
    fn a_fraction_limits_each_library_that_the_job_has_not_configured() {
        let limited = |own: &str, hundredths| {
            let mut environment = BTreeMap::from([(own.to_owned(), "own".to_owned())]);
            limit_memory(&mut environment, hundredths);
            environment.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
        };

        assert_eq!(limited("A", 25), "A=own TF_FORCE_GPU_ALLOW_GROWTH=true XLA_CLIENT_MEM_FRACTION=0.225");
        assert_eq!(limited("TF_GPU_ALLOCATOR", 1), "TF_GPU_ALLOCATOR=own XLA_CLIENT_MEM_FRACTION=0.009");
        for own in JAX_MEMORY {
            assert_eq!(limited(own, 99), format!("TF_FORCE_GPU_ALLOW_GROWTH=true {own}=own"));
        }
    }
}
