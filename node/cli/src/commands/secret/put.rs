//! `secret put NAME`.

use std::{fs::File, io::Read, path::PathBuf};

use hodei_api_types::convert::secrets::check_value;
use hodei_api_types::json::PutSecret;
use hodei_proto::v1::{PutRestrictedSecretRequest, PutSecretRequest};
use hodei_state::{secret::MAX_VALUE, validate};
use uuid::Uuid;
use zeroize::Zeroizing;

use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

/// Set a secret's value from stdin or a file.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  printf %s \"$PASSWORD\" | hodei-node secret put db/password\n  hodei-node secret put deploy-key -f id_ed25519 --for ana --for team:web\n\nThe value is stored exactly, including a trailing newline. The value is never an argument, because other users can see arguments."
)]
pub struct Args {
    /// 1 to 128 letters, digits, _, ., - or /
    name: String,
    /// File with the value, 1 byte to 64 KiB of UTF-8
    #[arg(short, long, value_name = "FILE", default_value = "-")]
    file: PathBuf,
    /// Also allow this user or team:NAME; may be repeated. A new secret is for the administrators, and an existing one keeps its users
    #[arg(long = "for", value_name = "USER")]
    users: Vec<String>,
    /// Allow all users
    #[arg(long, conflicts_with = "users")]
    everybody: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        validate::secret_name(&self.name, "NAME").map_err(|error| Failure::bad_input(error.to_string()))?;
        let client = global.client()?;
        let value = self.read()?;
        check_value(&value).map_err(|error| Failure::bad_input(error.to_string()))?;
        if value.last() == Some(&b'\n') {
            output::note("note: the value ends with a newline, which is stored with it");
        }

        let id = Uuid::now_v7().to_string();
        let secret = PutSecretRequest { id, name: self.name.clone(), value: value.to_vec() };
        let answer = if self.users.is_empty() {
            client.write(&secret).await?
        } else {
            client.write(&PutRestrictedSecretRequest { secret: Some(secret), users: self.users }).await?
        };
        if self.everybody {
            super::allow::allow_everybody(&client, &self.name).await?;
        }

        let put = PutSecret { name: self.name, version: answer.version };
        let text = format!("secret {} has version {} now", put.name, put.version);
        output::print_value(global.output, &text, &put, &put.version.to_string())
    }

    fn read(&self) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let stdin = self.file.as_os_str() == "-";
        let name = if stdin { "stdin".to_owned() } else { self.file.display().to_string() };

        // Allocate the full size at once. If the vector grew, a copy of the secret would stay in memory.
        let mut value = Zeroizing::new(Vec::with_capacity(MAX_VALUE + 2));
        let read_limit = MAX_VALUE as u64 + 1;
        let read = if stdin {
            std::io::stdin().lock().take(read_limit).read_to_end(&mut value)
        } else {
            File::open(&self.file).and_then(|file| file.take(read_limit).read_to_end(&mut value))
        };
        read.map_err(|error| Failure::bad_input(format!("cannot read {name}: {error}")))?;
        Ok(value)
    }
}
