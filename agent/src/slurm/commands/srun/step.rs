//! Supervises a step from launch to exit: forwards input and signals to the tasks, and writes their output.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    future::pending,
    io::{self, Write as _},
    os::{fd::AsFd as _, unix::fs::FileTypeExt as _},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _, stream};
use hodei_slurm::batch::GRACE_SECONDS;
use nix::libc::{SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use rustix::fs::{FlockOperation, fcntl_lock};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    task::spawn_blocking,
    time::{Instant, sleep_until},
};

use super::{
    options::Limits,
    terminal::{self, RawMode},
};
use crate::slurm::{
    commands::{Call, Failure, Outcome, connection::next, print_error},
    lines::Lines,
    output_files,
    protocol::{Demand, Event, Frame, Job, MpiFailure, Order, Program, Rank, Reply, Request, StepId, Stream},
    stop_line::{self, StopCause},
    variables::Variables,
};

const FORWARDED: [i32; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];

/// The machines on which the step still runs, and whether each has acknowledged the last chunk of input.
type Machines = watch::Sender<BTreeMap<Rank, bool>>;

/// An item in the ordered queue of what `srun` prints.
enum PrintItem {
    Output { rank: Rank, task: u64, stream: Stream, data: Bytes },
    Message(String),
}

#[derive(Clone)]
struct Orders(UnboundedSender<Bytes>);

impl Orders {
    fn send(&self, order: Order, data: Bytes) {
        let _ = self.0.send(Frame { message: Request::Order(order), data }.encode());
    }

    fn signal(&self, signal: i32) {
        self.send(Order::Signal(signal), Bytes::new());
    }
}

struct StepMonitor<'a> {
    id: StepId,
    job: &'a Job,
    limits: Limits,
    has_terminal: bool,
    orders: Orders,
    print_queue: UnboundedSender<PrintItem>,
    machines: &'a Machines,
    running_tasks: u64,
    /// The time and number of the next signal that enforces `--time` or `--wait`.
    due: Option<(Instant, i32)>,
    /// The failure message of the last task to exit. It is held back so that it appears after the task's output.
    last_failure: Option<String>,
    exit_code: u8,
    is_job_stopping: bool,
    mpi_failure: Option<MpiFailure>,
}

/// Launches a step and supervises it until it has ended on all machines. Returns the highest exit code of its tasks,
/// or at least 1 if output was lost.
pub async fn run(call: Call, demand: Demand, program: Program, limits: Limits, is_quiet: bool) -> Outcome {
    let Call { mut member, job, .. } = call;
    let tasks = demand.tasks;
    let lines = |task| Lines::new(task, tasks, program.has_labels, program.is_unbuffered);
    if demand.machines > 1 && !program.appends {
        truncate_shared_files(&program, &job)?;
    }

    // Launch the step, and wait until it has its resources.
    let explain_launch_failure = |failure| match failure {
        Failure::Error(reason) => {
            format!("Unable to create step for job {}: {reason}", job.variable("SLURM_JOB_ID")).into()
        }
        other => other,
    };
    let mut signals = forwarded_signals()?;
    let mut resizes = signal(SignalKind::window_change())?;
    let launch = Request::Launch(Box::new((demand, program.clone())));
    let mut reply = member.ask(launch).await.map_err(explain_launch_failure)?;
    if reply == Reply::Waiting {
        if !is_quiet {
            print_error("srun: waiting for other steps to free their CPUs, GPUs or memory; --overlap shares them");
        }
        reply = tokio::select! {
            frame = next(&mut member.0) => frame.map_err(explain_launch_failure)?.message,
            Some(signal) = signals.next() => return Ok(code_of(signal)),
        };
    }
    let Reply::Started { step: id, parts, wants_input } = reply else {
        return Err(format!("unexpected {reply:?}").into());
    };
    let has_terminal = program.terminal.is_some();
    let _raw_mode = has_terminal.then(RawMode::begin).transpose()?;

    // Two queues decouple the loops below. One holds the orders for the tasks, and the other their output.
    let (mut to_member, mut from_member) = member.0.split();
    let (order_sender, mut unsent_orders) = unbounded_channel();
    let orders = Orders(order_sender);
    let (print_queue, unwritten_output) = unbounded_channel();
    let machines = Machines::new(parts.iter().map(|part| (part.rank, true)).collect());
    let mut step = StepMonitor {
        id,
        job: &job,
        due: limits.time.map(|time| (Instant::now() + time, SIGTERM)),
        limits,
        has_terminal,
        orders: orders.clone(),
        print_queue,
        machines: &machines,
        running_tasks: tasks,
        last_failure: None,
        exit_code: 0,
        is_job_stopping: false,
        mpi_failure: None,
    };

    // Handle events, write output and send input concurrently, until the step has ended on every machine.
    let monitoring = async {
        while !machines.borrow().is_empty() {
            let due = step.due.map(|(at, _)| at);
            tokio::select! {
                frame = next(&mut from_member) => {
                    let frame = frame.map_err(|_| format!("step {id} is cancelled, because the job has ended"))?;
                    step.handle_reply(frame);
                }
                Some(signal) = signals.next() => step.forward(signal),
                _ = resizes.recv(), if has_terminal => orders.send(Order::Resize(terminal::size()), Bytes::new()),
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => step.expire(),
            }
        }
        Ok::<_, Failure>(step.finish())
    };
    let sending = async {
        while let Some(request) = unsent_orders.recv().await {
            // Ignore a failure: reading the replies detects that the member is gone.
            let _ = to_member.send(request).await;
        }
        pending::<!>().await
    };

    tokio::select! {
        ended = async { tokio::try_join!(monitoring, write(unwritten_output, lines, &orders)) } => {
            let (exit_code, is_output_complete) = ended?;
            Ok(if is_output_complete { exit_code } else { exit_code.max(1) })
        }
        never = sending => match never {},
        never = send_input(&orders, &machines), if wants_input => match never {},
    }
}

fn forwarded_signals() -> io::Result<impl futures::Stream<Item = i32> + Unpin> {
    let listen_for = |number| {
        let mut signal = signal(SignalKind::from_raw(number))?;
        Ok(stream::poll_fn(move |context| signal.poll_recv(context).map(|_| Some(number))))
    };
    Ok(stream::select_all(FORWARDED.into_iter().map(listen_for).collect::<io::Result<Vec<_>>>()?))
}

fn code_of(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Truncates the output files that several machines share, before any task starts. If each machine did this itself, it
/// could erase what another machine's tasks have already written.
fn truncate_shared_files(program: &Program, job: &Job) -> io::Result<()> {
    let mut variables = Variables(program.variables.iter().cloned().collect());
    variables.0.extend(job.variables.iter().map(|(name, value)| (name.into(), value.into())));
    // The step has no id yet. A file whose name contains the id is new anyway, so any placeholder will do.
    variables.set("SLURM_STEP_ID", "new");

    for pattern in program.stdout.iter().chain(&program.stderr).filter(|pattern| output_files::is_shared(pattern)) {
        let path = Path::new(&program.directory).join(output_files::expand(pattern, &variables));
        if path.is_file() {
            output_files::create(&path, false)?;
        }
    }
    Ok(())
}

impl StepMonitor<'_> {
    fn report(&self, message: &str) {
        self.print_line(&format!("srun: error: {message}"));
    }

    fn print_line(&self, line: &str) {
        // A terminal in raw mode does not add the carriage return itself.
        let line_end = if self.has_terminal { "\r" } else { "" };
        let _ = self.print_queue.send(PrintItem::Message(format!("{line}{line_end}")));
    }

    fn handle_reply(&mut self, Frame { message, data }: Frame<Reply>) {
        match message {
            Reply::Event(rank, event) => self.handle_event(rank, event, data),
            Reply::Stopping => self.is_job_stopping = true,
            Reply::MpiFailed(failure) => self.mpi_failed(failure),
            _ => {}
        }
    }

    fn mpi_failed(&mut self, failure: MpiFailure) {
        // Only a task with a terminal survives to start further programs, and that task decides the exit code.
        if self.mpi_failure.is_some() && !self.has_terminal {
            return;
        }

        let MpiFailure { task, reason, exit_code } = &failure;
        self.report(&format!("task {task} {reason}; if the tasks are independent programs, use --mpi=none"));
        if self.has_terminal {
            self.print_line("srun: to run an MPI program from this terminal, use srun --overlap -n TASKS PROGRAM");
        } else {
            self.exit_code = exit_code.unwrap_or(self.exit_code).max(1);
        }
        self.mpi_failure = Some(failure);
    }

    fn handle_event(&mut self, rank: Rank, event: Event, data: Bytes) {
        match event {
            Event::Output { task, stream } => {
                drop(self.print_queue.send(PrintItem::Output { rank, task, stream, data }));
            }
            Event::InputTaken => self.machines.send_modify(|machines| {
                machines.insert(rank, true);
            }),
            Event::Exited { task, code } => self.exited(rank, task, code),
            Event::Failed(reason) => {
                self.report(&format!("{}: {reason}", self.job.machines[rank].name));
                self.exit_code = self.exit_code.max(1);
                self.orders.signal(SIGKILL);
            }
            Event::OutputLost(reason) => {
                self.report(&format!("{}: cannot write the output: {reason}", self.job.machines[rank].name));
                self.exit_code = self.exit_code.max(1);
            }
            Event::Mpi(..) => {}
            Event::Done => self.machines.send_modify(|machines| machines.retain(|other, _| *other != rank)),
        }
    }

    fn exited(&mut self, rank: Rank, task: u64, code: u8) {
        self.running_tasks = self.running_tasks.saturating_sub(1);
        // The first exit starts the timer of `--wait`.
        if let Some(at) = self.limits.wait.take().map(|wait| Instant::now() + wait)
            && self.due.is_none_or(|(due, _)| at < due)
        {
            self.due = Some((at, SIGTERM));
            self.limits.time = None;
        }

        // The exits that follow from a broken MPI world would hide its cause.
        let is_consequence = match &self.mpi_failure {
            None => false,
            Some(_) if self.has_terminal => task != 0,
            Some(cause) => cause.task != task || cause.exit_code.is_some(),
        };
        if code == 0 || is_consequence {
            return;
        }
        self.exit_code = self.exit_code.max(code);
        let failure = format!("{}: task {task}: Exited with exit code {code}", self.job.machines[rank].name);
        if self.running_tasks == 0 {
            self.last_failure = Some(failure);
        } else {
            self.report(&failure);
        }

        if self.limits.kills_on_failure && !self.is_job_stopping {
            self.orders.signal(SIGKILL);
        }
    }

    fn forward(&mut self, signal: i32) {
        // If all tasks have already exited with 0, the step only waits for their output to close. A fatal signal cuts
        // that short, so report it in the exit code.
        if self.running_tasks == 0 && self.exit_code == 0 && ![SIGUSR1, SIGUSR2].contains(&signal) {
            self.exit_code = code_of(signal);
        }
        self.orders.signal(signal);
    }

    fn expire(&mut self) {
        let Some((_, signal)) = self.due.take() else { return };
        if signal == SIGTERM {
            let cause = if self.limits.time.is_some() { StopCause::TimeLimit } else { StopCause::Other };
            let rank = self.machines.borrow().keys().next().copied().unwrap_or(0);
            self.print_line(&stop_line::of_step(self.job, self.id, rank, cause));
            self.report(&format!("step {} has exceeded its --time or --wait", self.id));
            self.due = Some((Instant::now() + Duration::from_secs(GRACE_SECONDS), SIGKILL));
        }
        self.forward(signal);
    }

    fn finish(self) -> u8 {
        if let Some(failure) = &self.last_failure {
            self.report(failure);
        }
        self.exit_code
    }
}

/// Sends stdin to the machines, one chunk at a time.
async fn send_input(orders: &Orders, machines: &Machines) -> ! {
    loop {
        let chunk = spawn_blocking(terminal::read_stdin).await.unwrap_or_default();
        let is_last = chunk.is_empty();
        machines.send_modify(|machines| machines.values_mut().for_each(|has_acknowledged| *has_acknowledged = false));
        orders.send(Order::Input, chunk.into());
        if is_last {
            pending::<!>().await;
        }

        let _ =
            machines.subscribe().wait_for(|machines| machines.values().all(|has_acknowledged| *has_acknowledged)).await;
    }
}

/// Writes the tasks' output until the step has ended. Returns false if output was lost; a broken pipe does not count.
/// After other write errors the tasks continue, because they may write their results elsewhere.
async fn write(
    mut print_queue: UnboundedReceiver<PrintItem>,
    new_lines: impl Fn(u64) -> Lines,
    orders: &Orders,
) -> Result<bool, Failure> {
    let mut line_buffers = BTreeMap::new();
    let mut closed = BTreeSet::new();
    let mut is_complete = true;

    while let Some(text) = print_queue.recv().await {
        let (rank, task, stream, data) = match text {
            PrintItem::Message(message) => {
                let _ = write_atomically(Stream::Stderr, format!("{message}\n").into()).await;
                continue;
            }
            PrintItem::Output { rank, task, stream, data } => (rank, task, stream, data),
        };

        let line_buffer = line_buffers.entry((task, stream)).or_insert_with(|| new_lines(task));
        let lines = line_buffer.push(&data);
        let should_write = !lines.is_empty() && !closed.contains(&stream);
        let write_result = if should_write { write_atomically(stream, lines).await } else { Ok(()) };
        if let Err(error) = write_result {
            if error.kind() == io::ErrorKind::BrokenPipe {
                closed.insert(stream);
                orders.send(Order::CloseOutput(stream), Bytes::new());
            } else if is_complete {
                is_complete = false;
                print_error(&format!("srun: error: cannot write the output: {error}"));
            }
        }

        orders.send(Order::OutputTaken(rank), Bytes::new());
    }
    Ok(is_complete)
}

async fn write_atomically(stream: Stream, lines: Vec<u8>) -> io::Result<()> {
    let write = move || {
        let mut file = File::from(match stream {
            Stream::Stdout => io::stdout().as_fd().try_clone_to_owned()?,
            Stream::Stderr => io::stderr().as_fd().try_clone_to_owned()?,
        });

        // Other steps may write to the same pipe, and long writes would interleave. So lock it until `file` is closed.
        // Never lock a device: any process on the machine may hold a lock on /dev/null.
        let file_type = file.metadata()?.file_type();
        if file_type.is_fifo() || file_type.is_socket() {
            let _ = fcntl_lock(&file, FlockOperation::LockExclusive);
        }
        file.write_all(&lines)
    };
    spawn_blocking(write).await?
}
