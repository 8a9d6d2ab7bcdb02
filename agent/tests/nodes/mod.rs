//! Fake nodes that answer Enroll and Renew over real TLS.

#![allow(dead_code, reason = "each test uses a part of it")]

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use hodei_common::{
    pem::generate_key,
    role::Role,
    sha256,
    token::{Secret, Token},
};
use hodei_proto::v1::{EnrollRequest, EnrollResponse, RenewRequest, RenewResponse};
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::{RootCertStore, ServerConfig, server::WebPkiClientVerifier};
use rustls_pki_types::PrivateKeyDer;
use time::OffsetDateTime;
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Request, Response, Status,
    body::Body,
    server::{Grpc, NamedService, UnaryService},
    transport::Server,
};
use tonic_prost::ProstCodec;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

pub struct Ca {
    pub issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Ca {
    pub fn new() -> Arc<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "Hodei test CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Arc::new(Self { issuer: CertifiedIssuer::self_signed(params, generate_key().unwrap()).unwrap() })
    }

    pub fn token(&self) -> String {
        Token::new(Role::Agent, sha256(self.issuer.der()), Secret::random()).reveal()
    }

    pub fn server(&self, uri: &str, usage: ExtendedKeyUsagePurpose) -> ServerConfig {
        let key = generate_key().unwrap();
        let mut params = CertificateParams::new(vec!["node.hodei.internal".to_owned()]).unwrap();
        params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        params.extended_key_usages = vec![usage];
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        let chain = vec![cert.der().clone(), self.issuer.der().clone()];
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        let provider = Arc::new(hodei_common::verify::crypto_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .allow_unauthenticated()
            .build()
            .unwrap();
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, PrivateKeyDer::try_from(key.serialize_der()).unwrap())
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        config
    }

    /// A certificate for an agent that was issued `age` days ago.
    pub fn issue(&self, csr: &[u8], worker: &str, age: i64) -> String {
        let csr = CertificateSigningRequestParams::from_der(&csr.to_vec().into()).unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(format!("spiffe://c/agent/{worker}").try_into().unwrap())];
        params.not_before = OffsetDateTime::now_utc() - time::Duration::days(age) - time::Duration::hours(2);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.signed_by(&csr.public_key, &self.issuer).unwrap().pem()
    }
}

#[derive(Clone)]
pub struct Enroller {
    pub ca: Arc<Ca>,
    pub refusal: Arc<Mutex<Option<Status>>>,
    pub asked: Arc<Mutex<Vec<EnrollRequest>>>,
    /// The worker and the age in days of the certificates that Renew returns. `None`: a node of an older version, which
    /// does not know Renew.
    pub renews: Arc<Mutex<Option<(String, i64)>>>,
}

impl NamedService for Enroller {
    const NAME: &'static str = "hodei.v1.ClusterService";
}

impl tower::Service<http::Request<Body>> for Enroller {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Boxed<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let this = self.clone();
        let renews = request.uri().path().ends_with("/Renew");
        Box::pin(async move {
            if renews {
                let codec = ProstCodec::<RenewResponse, RenewRequest>::default();
                return Ok(Grpc::new(codec).unary(this, request).await);
            }
            let codec = ProstCodec::<EnrollResponse, EnrollRequest>::default();
            Ok(Grpc::new(codec).unary(this, request).await)
        })
    }
}

impl UnaryService<EnrollRequest> for Enroller {
    type Response = EnrollResponse;
    type Future = Boxed<Result<Response<EnrollResponse>, Status>>;

    fn call(&mut self, request: Request<EnrollRequest>) -> Self::Future {
        let request = request.into_inner();
        let answer = match self.refusal.lock().take() {
            Some(status) => Err(status),
            None => Ok(Response::new(EnrollResponse {
                certificate_pem: self.ca.issue(&request.csr_der, "w-7", 0),
                ca_bundle_pem: self.ca.issuer.pem(),
                ..EnrollResponse::default()
            })),
        };
        self.asked.lock().push(request);
        Box::pin(async { answer })
    }
}

impl UnaryService<RenewRequest> for Enroller {
    type Response = RenewResponse;
    type Future = Boxed<Result<Response<RenewResponse>, Status>>;

    fn call(&mut self, request: Request<RenewRequest>) -> Self::Future {
        let answer = match &*self.renews.lock() {
            None => Err(Status::unimplemented("there is no such call")),
            Some((worker, age)) => Ok(Response::new(RenewResponse {
                certificate_pem: self.ca.issue(&request.into_inner().csr_der, worker, *age),
                ca_bundle_pem: self.ca.issuer.pem(),
            })),
        };
        Box::pin(async { answer })
    }
}

pub struct Node {
    pub address: String,
    pub enroller: Enroller,
    server: JoinHandle<()>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.server.abort();
    }
}

pub async fn node(ca: &Arc<Ca>, config: ServerConfig) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let enroller =
        Enroller { ca: Arc::clone(ca), refusal: Arc::default(), asked: Arc::default(), renews: Arc::default() };
    let service = enroller.clone();
    let server = tokio::spawn(async move {
        let (streams, incoming) = tokio::sync::mpsc::channel(4);
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let accept = async move {
            while let Ok((tcp, _)) = listener.accept().await {
                if let Ok(stream) = acceptor.accept(tcp).await {
                    let _ = streams.send(Ok::<_, std::io::Error>(stream)).await;
                }
            }
        };
        let serve = Server::builder().add_service(service).serve_with_incoming(ReceiverStream::new(incoming));
        let _ = tokio::join!(accept, serve);
    });
    Node { address, enroller, server }
}

pub const NODE_URI: &str = "spiffe://c/node/1";

pub async fn good_node(ca: &Arc<Ca>) -> Node {
    node(ca, ca.server(NODE_URI, ExtendedKeyUsagePurpose::ServerAuth)).await
}
