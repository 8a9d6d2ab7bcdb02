//! `ui`: serves the dashboard and the API on loopback, for this user's browser and scripts.

pub mod proxy;

use std::{env, process::Stdio};

use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

use self::proxy::Proxy;
use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

/// Open the dashboard in a browser, and serve it until Ctrl-C.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints the address as one line. It includes a key that is valid until the command exits. Scripts send the key, too:\n  curl -H \"Authorization: Bearer KEY\" http://127.0.0.1:PORT/api/v1/jobs\n\nExample:\n  hodei-node ui\n  hodei-node ui --port 8088 --no-open        with ssh -L 8088:127.0.0.1:8088 from your own machine"
)]
pub struct Args {
    /// The port on 127.0.0.1 [default: a free one]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Do not open a browser
    #[arg(long)]
    no_open: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let listen = |kind| signal(kind).map_err(|error| Failure::other(format!("cannot listen for signals: {error}")));
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;

        let proxy = Proxy::open(global.client()?, self.port).await?;
        output::line(proxy.url())?;
        let mut browser = if self.no_open { None } else { open(proxy.url()) };
        let reaping = async {
            // Reap `xdg-open`, which exits as soon as the browser has the address.
            if let Some(browser) = &mut browser {
                drop(browser.wait().await);
            }
            std::future::pending::<()>().await;
        };

        tokio::select! {
            failure = proxy.serve() => Err(failure),
            () = reaping => Ok(0),
            _ = interrupt.recv() => Ok(0),
            _ = terminate.recv() => Ok(0),
        }
    }
}

/// Opens the user's browser, if there is a graphical display.
fn open(url: &str) -> Option<tokio::process::Child> {
    if env::var_os("DISPLAY").is_none() && env::var_os("WAYLAND_DISPLAY").is_none() {
        return None;
    }
    let mut command = Command::new("xdg-open");
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let started = command.spawn();
    started.inspect_err(|error| output::note(format_args!("warning: cannot open a browser: {error}"))).ok()
}
