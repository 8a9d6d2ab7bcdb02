//! How the provider reaches the API server.
//!
//! Only the secret that the settings name is used, or the service account of the Pod that the node runs in. The
//! machine's own kubeconfig and its proxy variables are never read, and a kubeconfig cannot make the node run a program
//! or read a file.

use kube::{
    Client, Config,
    client::ClientBuilder,
    config::{AuthInfo, Cluster, Kubeconfig},
};
use tower::{buffer::BufferLayer, retry::RetryLayer};

use super::retry::BusyRetries;
use crate::{Failure, Secret, factory::refused};

/// How many requests may wait to be sent.
const MAX_QUEUED_REQUESTS: usize = 1_024;

/// The provider's credentials for the API server.
#[derive(Clone, Debug)]
pub enum Access {
    Kubeconfig {
        text: Secret,
        /// The context to use. `None` means the kubeconfig's current context.
        context: Option<String>,
    },
    /// The service account of the Pod that this node runs in.
    ServiceAccount,
}

impl Access {
    /// Builds and validates the client configuration without contacting the server.
    pub(super) fn config(&self) -> Result<Config, Failure> {
        let mut config = match self {
            Self::Kubeconfig { text, context } => parse_kubeconfig(text, context.as_deref())?,
            Self::ServiceAccount => Config::incluster().map_err(|error| {
                refused(format!(
                    "this node does not run in a Pod, so the setting kubeconfig must name a secret: {error}"
                ))
            })?,
        };

        // The client's own retries can outlast a call's timeout, which would lose the server's message. `BusyRetries`
        // retries instead.
        config.default_retry = false;
        Ok(config)
    }

    /// Builds a client that connects lazily, and returns it with its default namespace. Needs a tokio runtime.
    pub(super) fn client(&self) -> Result<(Client, String), Failure> {
        let config = self.config()?;
        let namespace = config.default_namespace.clone();
        let client = ClientBuilder::try_from(config).map_err(|error| refused(format!("kubeconfig: {error}")))?;
        let client = client
            .with_layer(&BufferLayer::new(MAX_QUEUED_REQUESTS))
            .with_layer(&RetryLayer::new(BusyRetries::default()));
        Ok((client.build(), namespace))
    }
}

fn parse_kubeconfig(text: &Secret, context: Option<&str>) -> Result<Config, Failure> {
    // Drop the parser's error, which could quote the secret.
    let mut kubeconfig =
        Kubeconfig::from_yaml(text.reveal()).map_err(|_| refused("kubeconfig: the secret is not a kubeconfig"))?;
    if let Some(context) = context {
        kubeconfig.current_context = Some(context.to_owned());
    }

    // Reject a kubeconfig that would make the node read a file, run a program or use a proxy.
    let users = kubeconfig.auth_infos.iter().filter_map(|user| user.auth_info.as_ref());
    let mut clusters = kubeconfig.clusters.iter().filter_map(|cluster| cluster.cluster.as_ref());
    let mut local_fields = users.filter_map(local_user_field).chain(clusters.clone().filter_map(local_cluster_field));
    if let Some(field) = local_fields.next() {
        let message = format!(
            "kubeconfig: {field} refers to a file or program on one machine, but any node can lead: use a token, or certificates as data \
             (`kubectl config view --raw --flatten`)"
        );
        return Err(refused(message));
    }
    if clusters.any(|cluster| cluster.proxy_url.is_some()) {
        return Err(refused("kubeconfig: proxy-url is not supported"));
    }

    let mut config = Config::try_from(kubeconfig).map_err(|error| refused(format!("kubeconfig: {error}")))?;
    // Ignore the proxy that `kube` has taken from the node's environment.
    config.proxy_url = None;
    Ok(config)
}

/// The first field of a kubeconfig user that refers to a local file or program.
fn local_user_field(user: &AuthInfo) -> Option<&'static str> {
    [
        (user.exec.is_some(), "exec"),
        (user.auth_provider.is_some(), "auth-provider"),
        (user.token_file.is_some(), "tokenFile"),
        (user.client_certificate.is_some(), "client-certificate"),
        (user.client_key.is_some(), "client-key"),
    ]
    .into_iter()
    .find_map(|(is_used, field)| is_used.then_some(field))
}

fn local_cluster_field(cluster: &Cluster) -> Option<&'static str> {
    cluster.certificate_authority.is_some().then_some("certificate-authority")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(user: &str, context: Option<&str>) -> Result<String, String> {
        let text = format!(
            "{{clusters: [{{name: c, cluster: {{server: 'https://127.0.0.1:1'}}}}], users: [{{name: u, user: {user}}}], \
             contexts: [{{name: x, context: {{cluster: c, user: u, namespace: jobs}}}}], current-context: x}}"
        );
        let access = Access::Kubeconfig { text: text.into(), context: context.map(str::to_owned) };
        access.config().map(|config| config.default_namespace).map_err(|failure| failure.message)
    }

    #[test]
    fn a_kubeconfig_uses_nothing_of_the_machine() {
        assert_eq!(config("{token: t}", None), Ok("jobs".to_owned()));
        assert!(config("{token: t}", Some("y")).is_err_and(|message| message.contains("context")));
        for field in ["exec: {command: sh}", "auth-provider: {name: gcp}", "tokenFile: /a", "client-key: /a"] {
            let name = field.split(':').next().expect("it has a name");
            assert!(config(&format!("{{{field}}}"), None).is_err_and(|message| message.contains(name)), "{field}");
        }
        let secret = Access::Kubeconfig { text: "users: [password".into(), context: None };
        assert!(secret.config().is_err_and(|failure| !failure.message.contains("password")));
    }
}
