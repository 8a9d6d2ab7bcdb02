//! The settings of providers of the kind `kubernetes`.

use std::{sync::Arc, time::Duration};

use super::{Access, Kubernetes, MAX_NODE_WAIT, Settings as KubernetesSettings, Template};
use crate::{
    Failure,
    factory::{Kind, Provider, ProviderContext, Setting, Settings, refused},
};

pub const KIND: Kind = Kind {
    name: "kubernetes",
    is_local: |_| false,
    settings: &[
        Setting::plain("agent_image", "an image with `cp` and the static agent as /hodei-agent; required"),
        Setting::secret("kubeconfig", "secret with a kubeconfig; default: the service account of the node's own Pod"),
        Setting::plain("context", "which context of the kubeconfig to use; default: its current one"),
        Setting::plain("namespace", "the namespace of workers; default: the context's namespace"),
        Setting::plain("template", "a Pod template in YAML that is merged into each Pod, for tolerations and the like"),
        Setting::secret("template_secret", "secret with a template that is too long for a setting"),
        Setting::plain(
            "restricted",
            "true: comply with the Pod security standard `restricted`; images must name a user by number",
        ),
        Setting::plain(
            "node_wait",
            "seconds that a Pod may wait for capacity, up to 240; default: 240, or 0 if another provider can create the worker",
        ),
    ],
    build,
};

fn build(settings: &Settings, context: ProviderContext) -> Result<Arc<dyn Provider>, Failure> {
    let access = match settings.get("kubeconfig") {
        Some(_) => Access::Kubeconfig {
            text: settings.secret("kubeconfig")?.clone(),
            context: settings.get("context").map(str::to_owned),
        },
        None if settings.get("context").is_some() => return Err(refused("context: needs the setting kubeconfig")),
        None => Access::ServiceAccount,
    };
    // Reject invalid credentials now, rather than at the first call.
    access.config()?;

    let agent_image = settings.get("agent_image");
    let template = match settings.get("template_secret") {
        Some(_) => Some(settings.secret("template_secret")?.reveal()),
        None => settings.get("template"),
    };
    let restricted = match settings.get("restricted") {
        None | Some("false") => false,
        Some("true") => true,
        Some(other) => return Err(refused(format!("restricted: expected true or false, not {other}"))),
    };
    let node_wait = settings.get("node_wait").map(|text| {
        let wait = text.parse().map(Duration::from_secs).ok().filter(|wait| *wait <= MAX_NODE_WAIT);
        wait.ok_or_else(|| refused(format!("node_wait: expected seconds, up to {}", MAX_NODE_WAIT.as_secs())))
    });

    Ok(Arc::new(Kubernetes::new(KubernetesSettings {
        owner: context.owner,
        access,
        namespace: settings.get("namespace").map(str::to_owned),
        agent_image: agent_image
            .ok_or_else(|| refused("agent_image: expected an image that contains the agent"))?
            .to_owned(),
        template: template.map(Template::parse).transpose()?.unwrap_or_default(),
        restricted,
        node_wait: node_wait.transpose()?,
    })))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Owner, Secret};

    #[test]
    fn settings_of_no_use_are_named() {
        let kubeconfig = "{clusters: [{name: c, cluster: {server: 'https://127.0.0.1:1'}}], current-context: x, \
                          contexts: [{name: x, context: {cluster: c}}]}";
        let build = |changes: &[(&str, &str)]| {
            let mut settings = Settings::default();
            let default = [("kubeconfig", "name"), ("agent_image", "agent")];
            for (name, value) in default.iter().chain(changes) {
                settings.plain.insert((*name).to_owned(), (*value).to_owned());
            }
            settings.secret.insert("kubeconfig".to_owned(), Secret::from(kubeconfig));
            let owner = Owner { cluster: "c".to_owned(), provider: "p".to_owned() };
            let context = ProviderContext { owner, agent: "/".into(), directory: "/".into() };
            (KIND.build)(&settings, context).map(drop).map_err(|failure| failure.message)
        };
        assert_eq!(build(&[("template", "spec: {containers: [], hostNetwork: true}"), ("restricted", "true")]), Ok(()));
        for (name, value) in [
            ("agent_image", ""),
            ("context", "y"),
            ("kubeconfig", ""),
            ("node_wait", "241"),
            ("restricted", "yes"),
            ("template", "spec: 1"),
            ("template_secret", "missing"),
        ] {
            assert!(build(&[(name, value)]).is_err_and(|message| message.contains(name)), "{name}={value}");
        }
    }
}
