//! An engine on a TCP port, with or without mTLS.

use std::{io, sync::Arc};

use bollard::{API_DEFAULT_VERSION, BollardRequest, Docker, errors::Error};
use hyper::{Response, body::Incoming, client::conn::http1, header::HOST, http::HeaderValue};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use crate::{Failure, FailureKind, Secret};

#[derive(Clone, Debug)]
pub struct Remote {
    /// `host:port`. The engine's certificate must be for this host.
    pub address: String,
    /// Credentials for an engine that listens with `--tlsverify`. Without TLS, anyone who reaches the port can use the
    /// engine.
    pub tls: Option<Tls>,
}

/// The client's credentials. Anyone with the key can become root on the engine's machine.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The CA of the engine's certificate, in PEM.
    pub ca: String,
    /// The client certificate, in PEM.
    pub certificate: String,
    /// The client's private key, in PEM.
    pub key: Secret,
}

impl Remote {
    /// Builds a client without connecting. Each request opens its own connection, as bollard does for Unix sockets.
    pub(super) fn client(&self, header_timeout: u64) -> Result<Docker, Failure> {
        let unusable =
            |reason: String| Failure::new(FailureKind::NotAllowed, format!("the engine at {}: {reason}", self.address));

        let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let tls = match &self.tls {
            Some(tls) => {
                let connector = TlsConnector::from(Arc::new(tls.config().map_err(unusable)?));
                Some((connector, ServerName::try_from(host).map_err(|error| unusable(error.to_string()))?))
            }
            None => None,
        };

        let engine = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, self.address);
        let address = self.address.clone();
        let transport = move |request| connect(tls.clone(), address.clone(), request);
        Docker::connect_with_custom_transport(transport, Some(engine), header_timeout, API_DEFAULT_VERSION)
            .map_err(|error| unusable(error.to_string()))
    }
}

impl Tls {
    /// The credentials as secrets, each with the name of the provider setting that refers to it.
    pub fn secrets(self) -> [(&'static str, Secret); 3] {
        [("ca", self.ca.into()), ("certificate", self.certificate.into()), ("key", self.key)]
    }

    fn config(&self) -> Result<ClientConfig, String> {
        let certificates = |what: &str, pem: &str| {
            let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
            read.map_err(|error| format!("{what}: {error}"))
        };

        let mut roots = RootCertStore::empty();
        for ca in certificates("the CA certificate", &self.ca)? {
            roots.add(ca).map_err(|error| format!("the CA certificate: {error}"))?;
        }

        let certificate = certificates("the certificate", &self.certificate)?;
        let key = PrivateKeyDer::from_pem_slice(self.key.reveal().as_bytes());
        let key = key.map_err(|error| format!("the private key: {error}"))?;

        let builder = ClientConfig::builder_with_provider(Arc::new(hodei_common::verify::crypto_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let config = builder.with_root_certificates(roots).with_client_auth_cert(certificate, key);
        config.map_err(|error| format!("the certificate: {error}"))
    }
}

async fn connect(
    tls: Option<(TlsConnector, ServerName<'static>)>,
    address: String,
    request: BollardRequest,
) -> Result<Response<Incoming>, Error> {
    let stream = TcpStream::connect(&address).await?;
    match tls {
        Some((connector, name)) => send(connector.connect(name, stream).await?, &address, request).await,
        None => send(stream, &address, request).await,
    }
}

async fn send(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    address: &str,
    mut request: BollardRequest,
) -> Result<Response<Incoming>, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The task exits when the response body has been read or dropped.
    tokio::spawn(connection);

    let host = HeaderValue::from_str(address).map_err(io::Error::other)?;
    request.headers_mut().insert(HOST, host);
    // Servers expect only the path and query in the request line, not an absolute URI.
    if let Some(path) = request.uri().path_and_query().cloned() {
        *request.uri_mut() = path.into();
    }
    Ok(sender.send_request(request).await?)
}
