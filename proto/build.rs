//! Compiles `proto/hodei/v1/*.proto` without a system protoc and keeps the descriptor set for reflection.

use std::{env, error::Error, fs, io::Write as _, path::PathBuf};

use prost::Message as _;

const FILES: &[&str] = &[
    "hodei/v1/audit.proto",
    "hodei/v1/ca.proto",
    "hodei/v1/cluster.proto",
    "hodei/v1/common.proto",
    "hodei/v1/file.proto",
    "hodei/v1/history.proto",
    "hodei/v1/job.proto",
    "hodei/v1/key.proto",
    "hodei/v1/limit.proto",
    "hodei/v1/log.proto",
    "hodei/v1/metrics.proto",
    "hodei/v1/peer.proto",
    "hodei/v1/pipeline.proto",
    "hodei/v1/provider.proto",
    "hodei/v1/schedule.proto",
    "hodei/v1/scheduler.proto",
    "hodei/v1/secret.proto",
    "hodei/v1/secrets_key.proto",
    "hodei/v1/team.proto",
    "hodei/v1/template.proto",
    "hodei/v1/terminal.proto",
    "hodei/v1/worker.proto",
];

/// RPCs that share their request type with another RPC. Hodei's own clients call the other one, which all releases have.
const ALIASES: &[&str] = &["/hodei.v1.JobExecutionService/StartJob"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");

    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).include_source_info(false);
    compiler.open_files(FILES)?;
    let set = compiler.file_descriptor_set();

    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("hodei_descriptor.bin"), set.encode_to_vec())?;

    // Implement `Rpc` or `StreamRpc` for each request type.
    let mut rpcs = fs::File::create(out.join("rpcs.rs"))?;
    // Skip the peer services: they reuse some request types of the client services, so the impls would conflict.
    for service in set.file.iter().filter(|file| file.name() != "hodei/v1/peer.proto").flat_map(|file| &file.service) {
        for rpc in service.method.iter().filter(|rpc| !rpc.client_streaming()) {
            let [request, response] =
                [rpc.input_type(), rpc.output_type()].map(|name| name.replace(".hodei.v1.", "v1::"));
            let path = format!("/hodei.v1.{}/{}", service.name(), rpc.name());
            if ALIASES.contains(&path.as_str()) {
                continue;
            }

            let kind = if rpc.server_streaming() { "StreamRpc" } else { "Rpc" };
            writeln!(
                rpcs,
                "impl {kind} for {request} {{ type Response = {response}; const PATH: &'static str = {path:?}; }}"
            )?;
        }
    }

    tonic_prost_build::configure()
        .extern_path(".hodei.v1.LogBatch", "crate::v1::LogBatch")
        // Without the box, every queued event would be as large as a whole job.
        .boxed(".hodei.v1.LogEvent.kind.job_end")
        .boxed(".hodei.v1.JobResult.bundle")
        .boxed(".hodei.v1.Job.summary")
        .bytes(".hodei.v1.SmallBundle.data")
        .bytes(".hodei.v1.LogEntry.data")
        .bytes(".hodei.v1.RaftMessage.payload")
        .bytes(".hodei.v1.UploadRequest.data")
        .bytes(".hodei.v1.ReadBundlesResponse.data")
        .btree_map(".")
        // These messages carry secrets, which a derived `Debug` would print.
        .skip_debug([
            "hodei.v1.EnrollResponse",
            "hodei.v1.PutSecretRequest",
            "hodei.v1.PutRestrictedSecretRequest",
            "hodei.v1.SecretValue",
        ])
        .compile_fds(set)?;
    Ok(())
}
