//! `backup keygen`.

use std::{fs::File, io::Write as _, os::unix::fs::OpenOptionsExt as _, path::PathBuf};

use hodei_cli::{
    exit::{CommandResult, Failure},
    output,
};
use hodei_object_store::sealed;

/// Generate a key that decrypts backups, and print its recipient (public key).
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node backup keygen operator.key\n\nPut the printed age1… into `recipients` of [backup] on every node. Keep two copies of the file outside the cluster:\nbackups cannot be decrypted without it."
)]
pub struct Args {
    /// File to write the key to; it must not exist
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

impl Args {
    pub fn run(self) -> CommandResult {
        let (key, recipient) = sealed::new_key();
        let file = File::options().write(true).create_new(true).mode(0o600).open(&self.file);
        let written = file.and_then(|mut file| file.write_all(key.as_bytes()).and_then(|()| file.sync_all()));
        written.map_err(|error| Failure::bad_input(format!("cannot write {}: {error}", self.file.display())))?;

        output::note(format_args!("wrote {}: keep it outside the cluster", self.file.display()));
        output::line(&recipient)?;
        Ok(0)
    }
}
