//! Creates a client from the global options.

pub use hodei_client::Client;
use hodei_client::pki::user::UserIdentity;
use hodei_state::ids::Caller;

use super::{Global, exit::Failure, identity::Target};

impl Global {
    /// Reads the identity and the servers. Does not connect yet.
    pub fn client(&self) -> Result<Client, Failure> {
        let Target { servers, known, tls, .. } = Target::resolve(self)?;
        Ok(Client::new(servers, tls, self.request_timeout).with_known_servers(known))
    }

    /// The user and the role that the identity names.
    pub fn caller(&self) -> Result<Caller, Failure> {
        Ok(UserIdentity::read(&Target::resolve(self)?.identity)?.subject()?.caller)
    }

    /// The id of the user's identity.
    pub fn caller_id(&self) -> Result<String, Failure> {
        Ok(UserIdentity::read(&Target::resolve(self)?.identity)?.certificate.id().to_owned())
    }
}
