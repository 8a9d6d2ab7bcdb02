//! Runs the commands of one transcript and shows their outcomes.

mod cas;
mod files;
mod gpus;
mod limits;
mod names;
mod notifications;
mod parse;
mod pipelines;
mod providers;
mod queueing;
mod schedules;
mod secret_links;
mod secrets_keys;
mod show;
mod templates;
mod updates;

use std::{error::Error, fmt::Write as _};

use goldenscript::{Command as Line, Context};
use hodei_scheduler::{
    Liveness, Plan, Retention,
    backlog::backlog,
    explain::{Subject, explain},
    plan, provision, retention,
    silence::SilenceDetector,
};
use hodei_state::{
    Now, RestoreOptions, State,
    command::{Command, Envelope},
    extensions::Extensions,
    ids::{Caller, Millis, Mono, UserId, WallTime},
    invariants,
    outcome::Outcome,
    score::Usage,
    validate,
};
use parse::Arguments;

type Shown = Result<String, Box<dyn Error>>;

/// The state of one script. The leader's monotonic clock and the stamp advance together. A log entry has one command,
/// unless `batch` groups several.
pub struct Runner {
    state: State,
    liveness: Option<Liveness>,
    streams: SilenceDetector,
    index: u64,
    offset: u32,
    batching: bool,
    now: u64,
    /// How many workers were wanted. Their names are w101, w102 …
    wanted: u64,
}

impl Default for Runner {
    fn default() -> Self {
        let (state, streams) = (State::new(), SilenceDetector::default());
        Self { state, liveness: None, streams, index: 0, offset: 0, batching: false, now: 1_000_000, wanted: 0 }
    }
}

impl goldenscript::Runner for Runner {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> Shown {
        let shown = self.run_line(line, context)?;
        Ok(names::name_tasks(shown, &self.state))
    }
}

impl Runner {
    fn run_line(&mut self, line: &Line, context: &Context) -> Shown {
        let view = self.state.clone();
        let arguments = Arguments::new(line, &view);
        if let Some(envelope) = arguments.envelope()? {
            if let Command::SubmitJob(submission) = &envelope.command
                && let Err(invalid) = validate::supported(&submission.spec)
            {
                // The node checks this before it proposes a submission.
                return Ok(format!("turned away: {invalid}"));
            }
            if context.prefix.as_deref() == Some("foresee") {
                return self.foresee(&envelope);
            }
            let never_started = match &envelope.command {
                Command::OpenSession(open) if arguments.words().contains(&"knows-all") => {
                    view.decline_never_started(open)
                }
                _ => Vec::new(),
            };
            let outcome = self.apply(&envelope);
            return Ok(if never_started.is_empty() {
                outcome
            } else {
                format!("{outcome}\n{}", self.apply_all(never_started))
            });
        }
        match line.name.as_str() {
            "setup" => self.setup(&arguments),
            "advance" => {
                self.now += arguments.number_at(0)?;
                Ok(String::new())
            }
            "step-clock" => self.step_clock(&arguments),
            "old-self" => {
                let old = view.predecessor_at_address(names::node(arguments.word(0)?)?);
                Ok(old.map_or("nobody".to_string(), |old| format!("n{}", old.id)))
            }
            "connected" => {
                let nodes = arguments.words().iter().map(|name| names::node(name)).collect::<Result<Vec<_>, _>>()?;
                let now = self.mono();
                self.liveness()?.record_connected(nodes.into_iter(), now);
                Ok(String::new())
            }
            "cap-attempts" => {
                let at_least =
                    arguments.words().first().map(|word| word.parse()).transpose().map_err(|_| "a number")?;
                let state = self.state.clone();
                self.liveness()?.cap_attempts(&state, at_least);
                Ok(String::new())
            }
            "sources-down" => {
                let down =
                    arguments.words().iter().map(|source| ((*source).to_string(), "sealed".to_string())).collect();
                self.liveness()?.record_outages(down);
                Ok(String::new())
            }
            "bytes" => Ok(format!("{} bytes", self.state.estimated_memory_bytes(Millis(self.now)))),
            "usage" => Ok(limits::usage(&self.state, arguments.number("wall", self.now)?)),
            "notifications" => Ok(notifications::show(&self.state, Millis(self.now))),
            "stamp" => Ok(format!("stamp {}", self.state.stamp().0)),
            "batch" => {
                self.batching = arguments.word(0)? == "begin";
                if self.batching {
                    (self.index, self.offset) = (self.index + 1, 0);
                }
                Ok(String::new())
            }
            "restart" => self.restart(),
            "restore" => self.restore(&arguments),
            "changes" => {
                let changes = self.state.take_changes();
                Ok(show::changes(&changes, &self.state))
            }
            "elect" => {
                self.liveness = Some(Liveness::elected(arguments.number("term", 1)?, &self.state, self.mono()));
                Ok(String::new())
            }
            "heartbeat" => self.heartbeat(&arguments),
            "expire" | "lose" => self.expire(line.name == "lose"),
            "detach-silent" => self.detach_silent(),
            "deadline" => {
                let deadline = self.liveness()?.next_deadline(&view);
                Ok(deadline.map_or("none".to_string(), |at| format!("in {} ms", at.0.saturating_sub(self.mono().0))))
            }
            "plan" | "schedule" => self.plan(line.name == "schedule"),
            "provision" | "decide" => self.provision(line.name == "decide"),
            "explain" => self.explain(&arguments),
            "gpus" => gpus::show(&view, &arguments),
            "save-shares" => self.save_shares(),
            "settings" => updates::settings(&view, &arguments),
            "reserved-by" => {
                let now = Now { mono: self.mono(), stamp: Millis(self.now) };
                updates::reserved_by(&view, self.liveness()?.memory(), now, &arguments)
            }
            "queue" => Ok(self.queue(&arguments)),
            "retain" => self.retain(&arguments),
            "use-many" => self.use_many(&arguments),
            "use-and-remove" => self.use_and_remove(&arguments),
            "fill" => self.many(arguments.number_at(1)?, |at| {
                Ok(format!("submit-on j{:x} pipeline={} hold=true", 0x1000 + at, arguments.word(0)?))
            }),
            "many-removed" => self.many_removed(arguments.number_at(0)?),
            "many-needs" => self.many(arguments.number_at(0)?, |at| {
                Ok(format!("submit-on j{:x} needs={}", 0x2000 + at, arguments.word(1)?))
            }),
            "many-keys" => {
                self.many(arguments.number_at(0)?, |at| Ok(format!("key k{:x} secret={} by=a1", 0x100 + at, 100 + at)))
            }
            name => match query(&self.state, name) {
                Some(shown) => Ok(shown),
                None => match pipelines::query(&self.state, &arguments, self.now)? {
                    Some(shown) => Ok(shown),
                    None => {
                        files::query(&self.state, &arguments)?.map_or_else(|| show::query(&self.state, &arguments), Ok)
                    }
                },
            },
        }
    }

    fn mono(&self) -> Mono {
        Mono(self.now - self.state.stepped_ms())
    }

    /// step-clock MS: the stamp follows a wall clock that is so far ahead.
    fn step_clock(&mut self, arguments: &Arguments<'_>) -> Shown {
        let target = self.now + arguments.number_at(0)?;
        let extensions = Extensions::default().with(Command::STEP_TO, &Millis(target));
        let command = Command::ReachTime { now: WallTime(target), extensions };
        let shown = self.apply(&Envelope { caller: Caller::Node(1), command });
        self.now = self.state.stamp().0;
        Ok(shown)
    }

    fn liveness(&mut self) -> Result<&mut Liveness, Box<dyn Error>> {
        self.liveness.as_mut().ok_or_else(|| "elect a leader first".into())
    }

    fn detach_silent(&mut self) -> Shown {
        let (state, now) = (self.state.clone(), self.mono());
        let memory = self.liveness()?.memory().clone();
        let commands = self.streams.detach_silent(&state, &memory, now);
        if commands.is_empty() {
            return Ok("nobody is silent".to_string());
        }
        let mut shown = Vec::new();
        for command in commands {
            let Command::DetachWorker { worker, .. } = &command else { return Err("another command".into()) };
            let name = names::shorten(&worker.worker.to_string());
            shown.push(format!("detach {name}: {}", self.apply(&Envelope { caller: Caller::Node(1), command })));
        }
        Ok(shown.join("\n"))
    }

    /// Applies a command. Checks that a refused command has changed nothing, and the invariants of the state: in tier 1, only at a
    /// sample of the log entries.
    fn apply(&mut self, envelope: &Envelope) -> String {
        if !self.batching {
            (self.index, self.offset) = (self.index + 1, 0);
        }
        let before = self.state.clone();
        let outcome = self.state.apply(self.index, self.offset, Millis(self.now), envelope);
        self.offset += 1;
        if self.index.is_multiple_of(crate::sample::stride() as u64) {
            let violations = invariants::check(&self.state);
            assert!(violations.is_empty(), "after {envelope:?}: {violations:?}");
        }
        let level = before.stored_level().max(self.state.feature_level()).max(envelope.command.feature_level());
        assert!(self.state.stored_level() <= level, "{envelope:?} writes what level {level} cannot read");
        if matches!(outcome, Outcome::Refused(_) | Outcome::Unchanged) {
            let mut idle = before;
            // The same command from an unknown caller only advances the time.
            let nobody = Envelope { caller: Caller::Node(u64::MAX), command: envelope.command.clone() };
            idle.apply(self.index, self.offset, Millis(self.now), &nobody);
            assert_eq!(idle.hash(), self.state.hash(), "{outcome:?} changed the state");
        }
        show::outcome(&outcome)
    }

    fn apply_all(&mut self, commands: Vec<Command>) -> String {
        let mut shown = String::new();
        for command in commands {
            let text = show::command(&command);
            let outcome = self.apply(&Envelope { caller: Caller::Node(1), command });
            writeln!(shown, "{text}\n  {outcome}").unwrap();
        }
        shown
    }

    /// setup [workers=N] [slots=N] [cpu=MILLIS] [memory=MB] [level=N]: a cluster of one node with admin a1, user u1,
    /// and workers w1 … with sessions s1 … attached to n1, a leader elected, and a heartbeat of each worker.
    fn setup(&mut self, arguments: &Arguments<'_>) -> Shown {
        let steps = parse::setup(arguments)?;
        for envelope in steps {
            let shown = self.apply(&envelope);
            assert!(!shown.starts_with("refused"), "{envelope:?}: {shown}");
        }
        self.liveness = Some(Liveness::elected(1, &self.state, self.mono()));
        for worker in 1..=arguments.number("workers", 0)? {
            let on = names::session_ref(&format!("w{worker}/s{worker}"))?;
            let now = self.mono();
            let (state, liveness) = (&self.state, self.liveness.as_mut().expect("elected above"));
            liveness.confirm(state, on, 1, &[], now, now);
        }
        self.state.take_changes();
        Ok(String::new())
    }

    /// fill P N: held jobs of a pipeline. many-keys N: API keys of a1.
    fn many(&mut self, count: u64, line: impl Fn(u64) -> Result<String, Box<dyn Error>>) -> Shown {
        for at in 1..=count {
            self.index += 1;
            let outcome = self.state.apply(self.index, 0, Millis(self.now), &parse::command(&line(at)?)?);
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        }
        Ok(String::new())
    }

    /// many-removed N: jobs j1001 … with the keys k1 …, submitted, cancelled and removed.
    fn many_removed(&mut self, count: u64) -> Shown {
        self.many(count, |at| Ok(format!("submit j{:x} key=k{at}", 0x1000 + at)))?;
        self.many(count, |at| Ok(format!("cancel j{:x}", 0x1000 + at)))?;
        let jobs: Vec<_> = (1..=count).map(|at| format!("j{:x}", 0x1000 + at)).collect();
        Ok(self.apply(&parse::command(&format!("remove {}", jobs.join(" ")))?))
    }

    /// use-many TOKEN N: agents w3001 … use a token, each under its own nonce and key.
    fn use_many(&mut self, arguments: &Arguments<'_>) -> Shown {
        let token = arguments.word(0)?;
        for at in 1..=arguments.number_at(1)? {
            let shown = self.apply(&parse::command(&format!("use {token} id=w{} nonce={at} key={at}", 3000 + at))?);
            assert!(!shown.starts_with("refused"), "{shown}");
        }
        Ok(String::new())
    }

    /// use-and-remove TOKEN N: agents use a token, open a session, and are removed, one after the other.
    fn use_and_remove(&mut self, arguments: &Arguments<'_>) -> Shown {
        let token = arguments.word(0)?;
        for at in 1..=arguments.number_at(1)? {
            let worker = format!("w{}", 10_000 + at);
            for line in [
                // Keys and nonces of the script have one byte. Give each agent its own, because the key of a removed
                // agent cannot be used again.
                format!("use {token} id={worker} nonce=1 key=1"),
                format!("open {worker}/s1"),
                format!("remove-worker {worker}"),
            ] {
                let mut envelope = parse::command(&line)?;
                if let Command::UseToken(used) = &mut envelope.command {
                    used.nonce[..8].copy_from_slice(&at.to_be_bytes());
                    used.key[..8].copy_from_slice(&at.to_be_bytes());
                }
                self.index += 1;
                let outcome = self.state.apply(self.index, 0, Millis(self.now), &envelope);
                assert!(!matches!(outcome, Outcome::Refused(_)), "{line}: {outcome:?}");
            }
        }
        let violations = invariants::check(&self.state);
        assert!(violations.is_empty(), "{violations:?}");
        Ok(String::new())
    }

    /// Rebuilds the state from its rows, as a restart does. Nothing may change.
    fn restart(&mut self) -> Shown {
        let hash = self.state.hash();
        self.state = State::from_rows(self.state.rows())?;
        assert_eq!(hash, self.state.hash());
        Ok(String::new())
    }

    /// restore N age=MS [key=K] [address=A]: what `hodei-node restore` does with a backup of this age, for a new node in the
    /// place of N.
    fn restore(&mut self, arguments: &Arguments<'_>) -> Shown {
        let Command::ReplaceNode(replace) = arguments.replace_node()? else { return Err("another command".into()) };
        let taken_at = Millis(self.now - arguments.number("age", 0)?);
        (self.index, self.offset) = (self.index + 1, 0);
        let admin = (UserId(self.index.into()), replace.key.map(|byte| !byte));
        let options = RestoreOptions { taken_at, replace, admin, copy: None };
        let restored = match self.state.clone().restore(self.index, Millis(self.now), &options) {
            Ok(restored) => restored,
            Err(refusal) => return Ok(show::outcome(&Outcome::Refused(refusal))),
        };
        self.state = State::from_rows(restored.rows())?;
        assert_eq!(self.state.hash(), restored.hash());
        let violations = invariants::check(&self.state);
        assert!(violations.is_empty(), "{violations:?}");
        self.liveness = Some(Liveness::elected(1, &self.state, self.mono()));
        let cluster = self.state.cluster().ok_or("no cluster")?.id;
        Ok(show::outcome(&Outcome::Enrolled { issued: Caller::Node(restored.node), cluster }))
    }

    /// heartbeat W/S seq=N [age=MS] [attempt=J/N]… [cpu=MILLIS] [memory=MB total=MB] [lacks=TEXT] [waiting=N]:
    /// confirmed now, received `age` ago.
    fn heartbeat(&mut self, arguments: &Arguments<'_>) -> Shown {
        let on = names::session_ref(arguments.word(0)?)?;
        let attempts = arguments.attempts("attempt")?;
        let now = self.mono();
        let received = Mono(self.mono().0 - arguments.number("age", 0)?);
        let sequence = arguments.number("seq", 1)?;
        let liveness = self.liveness.as_mut().ok_or("elect a leader first")?;
        let grants = liveness.confirm(&self.state, on, sequence, &attempts, received, now);
        if arguments.text("cpu").or(arguments.text("total")).is_some() {
            let cpu_used_millis = arguments.number("cpu", 0)?;
            let memory_used_mb = arguments.number("memory", 0)?;
            let memory_total_mb = arguments.number("total", 0)?;
            liveness.record_usage(on, Usage { cpu_used_millis, memory_used_mb, memory_total_mb });
        }
        liveness.record_shortage(on, arguments.text("lacks").unwrap_or_default());
        liveness.record_queue_capacity(on, arguments.number("waiting", 0)?);
        Ok(show::grants(&grants))
    }

    /// expire: what has become due. lose: the same, applied.
    fn expire(&mut self, apply: bool) -> Shown {
        let now = self.mono();
        let liveness = self.liveness.as_mut().ok_or("elect a leader first")?;
        let commands = liveness.expire(&self.state, now);
        if commands.is_empty() {
            return Ok("nothing is due".to_string());
        }
        Ok(if apply { self.apply_all(commands) } else { show::commands(&commands) })
    }

    /// foresee: what the leader would add to the log entry that contains this command. Nothing is applied.
    fn foresee(&self, envelope: &Envelope) -> Shown {
        if !self.state.can_assign_immediately() {
            return Ok("nothing to foresee".to_string());
        }
        let next = self.state.after_submissions(self.index + 1, Millis(self.now), std::slice::from_ref(envelope));
        let Some(next) = next else { return Ok("not foreseen".to_string()) };
        let now = Now { mono: self.mono(), stamp: Millis(self.now) };
        let planned = plan(&next, self.liveness.as_ref().ok_or("elect a leader first")?, now);
        Ok(show::commands(&planned.commands))
    }

    /// plan: what the scheduler would do. schedule: the same, applied.
    fn plan(&mut self, apply: bool) -> Shown {
        let now = Now { mono: self.mono(), stamp: Millis(self.now) };
        let planned = plan(&self.state, self.liveness.as_ref().ok_or("elect a leader first")?, now);
        let rest = show::plan_rest(&planned, self.now);
        if apply && let Some(liveness) = self.liveness.as_mut() {
            liveness.record_plan(&self.state, &planned, now.mono);
        }
        let shown = if apply { self.apply_all(planned.commands) } else { show::commands(&planned.commands) };
        let shown = format!("{shown}{rest}");
        Ok(if shown.is_empty() { "nothing to do".to_string() } else { shown })
    }

    /// save-shares: saves the usage of the last applied plan, if that is due.
    fn save_shares(&mut self) -> Shown {
        let now = Now { mono: self.mono(), stamp: Millis(self.now) };
        let liveness = self.liveness.as_ref().ok_or("elect a leader first")?;
        let Some(command) = liveness.save_shares(&self.state, now) else { return Ok("nothing is due".to_string()) };
        Ok(self.apply(&Envelope { caller: Caller::Node(1), command }))
    }

    /// provision: makes and releases workers, as the leader does. decide: the same after a plan, and applies both.
    fn provision(&mut self, with_plan: bool) -> Shown {
        let now = Now { mono: self.mono(), stamp: Millis(self.now) };
        let mut planned = Plan::default();
        if with_plan {
            let (state, liveness) = (&self.state, self.liveness.as_mut().ok_or("elect a leader first")?);
            planned = plan(state, liveness, now);
            liveness.record_plan(state, &planned, now.mono);
        }
        let memory = self.liveness()?.memory().clone();
        let provision = provision(&self.state, &memory, now, &planned);
        self.liveness()?.record_provision(&provision);
        let rest = providers::show_rest(&provision, self.now);
        let mut shown = self.apply_all(planned.commands);
        for want in provision.orders {
            self.wanted += 1;
            let name = format!("w{}", 100 + self.wanted);
            let text = providers::show_want(&want);
            let command = providers::want(names::worker(&name)?, want);
            writeln!(shown, "{text}\n  {name}: {}", self.apply(&Envelope { caller: Caller::Node(1), command }))
                .unwrap();
        }
        shown += &self.apply_all(provision.commands);
        let shown = shown + &rest;
        Ok(if shown.is_empty() { "nothing to do".to_string() } else { shown })
    }

    /// explain J: as the leader; explain J unheard: as a node that reaches no leader; explain [cpu=MILLIS]…: a spec as
    /// of `submit`, without submitting it.
    fn explain(&mut self, arguments: &Arguments<'_>) -> Shown {
        let now = Now { mono: self.mono(), stamp: Millis(self.now) };
        let spec = arguments.spec()?;
        let (subject, unheard) = match arguments.words() {
            [] => (
                Subject::Spec {
                    services: &[],
                    spec: &spec,
                    owner: None,
                    team: None,
                    charged_team: None,
                    machines: 1,
                    is_exclusive: false,
                },
                false,
            ),
            [job, rest @ ..] => (Subject::Job(names::job(job)?), !rest.is_empty()),
        };
        let memory = self.liveness.as_ref().filter(|_| !unheard).map(Liveness::memory);
        let explanation = explain(&self.state, memory, now, subject);
        Ok(explanation.map_or("no such job".to_string(), |explanation| show::explanation(&explanation, self.now)))
    }

    /// queue: as the leader; queue unheard: as a node that reaches no leader.
    fn queue(&self, arguments: &Arguments<'_>) -> String {
        let now = Now { mono: self.mono(), stamp: Millis(self.now) };
        let memory = self.liveness.as_ref().filter(|_| arguments.words().is_empty()).map(Liveness::memory);
        show::backlog(&backlog(&self.state, memory, now), self.now)
    }

    /// retain age=MS count=N [archive=true]: the next removals, applied.
    fn retain(&mut self, arguments: &Arguments<'_>) -> Shown {
        let keep = Retention {
            age_ms: arguments.number("age", u64::MAX)?,
            count: arguments.number("count", u64::MAX)?,
            awaits_archive: arguments.number("archive", false)?,
        };
        let command = retention(&self.state, Millis(self.now), keep);
        Ok(command.map_or("nothing to remove".to_string(), |command| self.apply_all(vec![command])))
    }
}

fn query(state: &State, name: &str) -> Option<String> {
    match name {
        "cas" => Some(cas::show(state)),
        "claims" => Some(gpus::show_claims(state)),
        "limits" => limits::show(state),
        "secrets-keys" => Some(secrets_keys::show(state)),
        "schedules" => schedules::show(state),
        "templates" => templates::show(state),
        _ => providers::query(state, name),
    }
}
