//! Random commands about CAs.

use hodei_state::{
    State,
    ca::{CaRequest, CrossCertificate},
    command::{AddCa, CaChange, Command},
    extensions::Extensions,
    secrets_key::Sealed,
};

use super::Dice;

impl Dice {
    pub(super) fn ca_change(&self, state: &State) -> Command {
        let (ca, extensions) = (u32::from(self.a % 5), Extensions::default());
        let key = Sealed { key: [self.b % 2; 8], bytes: vec![self.a] };
        Command::ChangeCa(Box::new(match self.c % 5 {
            0 => CaChange::Use { ca, extensions },
            1 => CaChange::Remove { ca, force: self.b.is_multiple_of(2), extensions },
            2 => CaChange::Request(CaRequest { csr: (self.a % 2).to_string(), key, extensions }),
            kind => CaChange::Add(AddCa {
                first: Some((vec![0, 0], key.clone())),
                certificate: vec![self.a % 8],
                cross: CrossCertificate {
                    signed_by: state.ca_in_use().map_or(1, |ca| ca.number),
                    certificate: vec![self.b],
                },
                key,
                csr: (kind == 3).then(|| (self.b % 2).to_string()),
                issuers: vec![vec![1]; usize::from(self.b % 6)],
                extensions,
            }),
        }))
    }
}
