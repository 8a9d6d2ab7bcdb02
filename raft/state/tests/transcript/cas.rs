//! Lines about CAs. Certificates, requests and keys are words.

use std::error::Error;

use hodei_state::{
    State,
    ca::{CaRequest, CrossCertificate},
    command::{AddCa, CaChange, Command, Envelope},
    extensions::Extensions,
    secrets_key::Sealed,
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let extensions = Extensions::default();
    let key = || -> Parsed<_> { Ok(Sealed { key: [arguments.number("secrets_key", 1)?; 8], bytes: vec![7] }) };
    let change = match arguments.line.name.as_str() {
        "ca-add" => {
            let name = arguments.word(0)?;
            let signed_by = arguments.number("signed_by", 1)?;
            CaChange::Add(AddCa {
                first: Some((b"first".to_vec(), key()?)),
                certificate: name.repeat(arguments.number("times", 1)?).into_bytes(),
                cross: CrossCertificate { signed_by, certificate: format!("{name}<{signed_by}").into_bytes() },
                key: key()?,
                csr: arguments.text("csr").map(String::from),
                issuers: arguments.all("issuer").map(Vec::from).collect(),
                extensions,
            })
        }
        "ca-request" => CaChange::Request(CaRequest { csr: arguments.word(0)?.into(), key: key()?, extensions }),
        "ca-use" => CaChange::Use { ca: arguments.word(0)?.parse()?, extensions },
        "ca-remove" => {
            CaChange::Remove { ca: arguments.word(0)?.parse()?, force: arguments.text("force").is_some(), extensions }
        }
        _ => return super::templates::envelope(arguments),
    };
    let caller = names::caller(arguments.text("by").unwrap_or("a1"))?;
    Ok(Some(Envelope { caller, command: Command::ChangeCa(Box::new(change)) }))
}

pub(super) fn show(state: &State) -> String {
    let word = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let cas = state.cas().map(|ca| {
        let chain: Vec<_> = state.cross_certificates(ca.number).chain(state.ca_issuers(ca.number)).map(word).collect();
        let key = if ca.key.is_some() { "key" } else { "no key" };
        format!("{} {}: {:?}, {key}, chain [{}]\n", ca.number, word(&ca.certificate), ca.state, chain.join(" "))
    });
    cas.chain(state.ca_request().map(|request| format!("request {}\n", request.csr))).collect()
}
