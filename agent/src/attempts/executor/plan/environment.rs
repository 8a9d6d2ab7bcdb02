//! The environment variables of a job.

use std::{collections::BTreeMap, env};

use super::Plan;
use crate::{
    attempts::executor::warm,
    host::{gpu, job_dir},
    process::{
        account::{Account, Login},
        notes,
        spawn::SOCKET_FD,
    },
    slurm,
};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl Plan {
    /// The variables that a job can override.
    ///
    /// Only PATH, HOME, LANG and TMPDIR are inherited from the agent, plus the image's variables in a container. USER,
    /// LOGNAME and SHELL are set as in a login shell. A job that runs as another user gets that user's HOME, USER,
    /// LOGNAME and SHELL instead of the inherited ones.
    fn default_environment(&self, user: Option<&Account>) -> BTreeMap<String, String> {
        let inherited = |name: &str, default: &str| {
            (name.to_owned(), env::var(name).ok().filter(|value| !value.is_empty()).unwrap_or(default.to_owned()))
        };

        let private = self.dirs.private.to_string_lossy();
        let mut env = self.settings.container.as_ref().map_or_default(|container| container.environment.clone());
        env.extend([
            inherited("PATH", DEFAULT_PATH),
            inherited("HOME", &private),
            inherited("LANG", "C.UTF-8"),
            inherited("TMPDIR", "/tmp"),
        ]);
        if self.owners().is_some() {
            env.insert("TMPDIR".to_owned(), "/tmp".to_owned());
        }

        if let Some(user) = user {
            env.insert("HOME".to_owned(), user.home.clone());
            for name in ["USER", "LOGNAME", "SHELL"] {
                env.remove(name);
            }
        }
        let login = user.map_or_else(Login::own, |user| user.login.clone());
        for (name, value) in [("USER", &login.name), ("LOGNAME", &login.name), ("SHELL", &login.shell)] {
            env.entry(name.to_owned()).or_insert_with(|| value.clone());
        }

        let private_file = |name: &str| self.dirs.private.join(name).to_string_lossy().into_owned();
        env.insert("HODEI_JOB_DIR".to_owned(), private_file(job_dir::FOLDER));
        env.insert("HODEI_VALUES".to_owned(), private_file(notes::VALUES_FILE));
        env.insert("HODEI_PROGRESS".to_owned(), private_file(notes::PROGRESS_FILE));
        env.insert("HODEI_DECLINE".to_owned(), private_file(notes::DECLINE_FILE));
        env
    }

    /// The job's whole environment.
    pub(super) fn environment(&self, user: Option<&Account>) -> BTreeMap<String, String> {
        let mut env = self.default_environment(user);
        env.extend(self.job.spec.env.iter().map(|(name, value)| (name.clone(), value.clone())));
        env.extend(self.job.secrets.environment());
        if let Some(resources) = self.job.spec.resources.as_ref().filter(|resources| resources.gpu_hundredths > 0) {
            gpu::environment::limit_memory(&mut env, resources.gpu_hundredths);
        }

        // The following variables are set last, so that the job cannot override them.
        if let Some(gpus) = &self.gpus {
            let is_isolated = self.settings.gpu_isolation.is_some();
            env.extend(if is_isolated { gpu::environment::isolated(gpus) } else { gpu::environment::of(gpus) });
        }
        env.extend([
            ("HODEI_JOB_ID".to_owned(), self.key.job.to_string()),
            ("HODEI_ATTEMPT".to_owned(), self.key.attempt.to_string()),
            ("HODEI_FENCE".to_owned(), self.key.fence.to_string()),
            ("HODEI_WORKER_ID".to_owned(), self.settings.worker_id.clone()),
        ]);

        if self.has_slurm_member() {
            env.extend([slurm::directory_variable(&self.dirs.private)]);
        }
        if self.setup_timeout().is_some() {
            env.insert("HODEI_SETUP_FD".to_owned(), SOCKET_FD.to_string());
        }
        if let Some(slot) = &self.warm_slot {
            env.extend([
                ("HODEI_WARM_FD".to_owned(), SOCKET_FD.to_string()),
                ("HODEI_WARM_ATTEMPT".to_owned(), self.key.full_name()),
                (warm::ID_VARIABLE.to_owned(), slot.clone()),
            ]);
        }
        env
    }
}
