//! Runs the tasks of one step on this machine. As in Slurm, the step lasts until the tasks' stdout and stderr are
//! closed. So it also waits for background processes that have inherited them.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fs::File,
    io::{self, Write as _},
    os::fd::OwnedFd,
    path::Path,
    process::Stdio,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use nix::sys::signal::{Signal, killpg};
use tokio::{
    io::AsyncRead,
    sync::{
        Semaphore,
        mpsc::{UnboundedReceiver, UnboundedSender},
    },
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{Wake, input::Spool, terminal};
use crate::{
    process::{
        sessions::{self, STRAY_POLL_INTERVAL},
        terminal::{output::Output, pty::Terminal},
    },
    slurm::{
        exec::{self, Leader},
        lines::Lines,
        mpi, output_files,
        protocol::{Event, Frame, Input, MpiOrder, Order, StartStep, StepId, Stream, Up, WindowSize},
        variables::Allocation,
    },
};

/// How many chunks of output may be unacknowledged by `srun`.
const OUTPUT_WINDOW: usize = 32;
/// How long to wait for killed processes to exit, before their resources go to the next step.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub enum Control {
    Order(Frame<Order>),
    /// The job is being stopped. Repetitions are ignored.
    Terminate,
}

#[derive(Clone)]
pub struct Events {
    pub step: StepId,
    pub wakes: UnboundedSender<Wake>,
}

impl Events {
    fn send(&self, event: Event, data: Bytes) {
        let _ = self.wakes.send(Wake::Up(Frame { message: Up::Event(self.step, event), data }));
    }
}

struct Task {
    number: u64,
    leader: Leader,
    has_exited: bool,
    terminal: Option<Terminal>,
    /// The files for stdout and stderr. `None` sends the stream to `srun`.
    files: [Option<File>; 2],
}

/// Routes the tasks' output to files or to `srun`.
struct OutputRouter<'a> {
    events: &'a Events,
    /// Flow control for output to `srun`. It is closed when `srun` has exited.
    window: Semaphore,
    closed: RefCell<BTreeSet<Stream>>,
    /// Cancelled to stop waiting for background processes that keep the output open.
    abandoned: CancellationToken,
}

pub async fn run(
    allocation: Rc<Allocation>,
    start: StartStep,
    stdin: Option<OwnedFd>,
    controls: UnboundedReceiver<Control>,
    events: Events,
) {
    let mpi_events = events.clone();
    let mpi_server =
        mpi::Server::start(&start, allocation.rank, Box::new(move |event, data| mpi_events.send(event, data)));

    let mut tasks = Vec::new();
    let running = async {
        let child_exits = exec::child_exits()?;
        spawn(&allocation, &start, mpi_server.as_ref(), stdin, &mut tasks)?;
        follow(&allocation, &start, mpi_server.as_ref(), &mut tasks, child_exits, controls, &events).await
    };
    if let Err(error) = running.await {
        events.send(Event::Failed(error.to_string()), Bytes::new());
    }

    kill(tasks).await;
    // The server removes the tasks' registered files, which must be gone when `srun` exits.
    drop(mpi_server);
    events.send(Event::Done, Bytes::new());
}

/// Starts the step's tasks on this machine. Pushes each task to `tasks` at once, so that the caller can kill the task
/// even if a later task fails to start. `srun_stdin` is set if the step's only task inherits the stdin of `srun`.
fn spawn(
    allocation: &Allocation,
    start: &StartStep,
    mpi_server: Option<&mpi::Server>,
    mut srun_stdin: Option<OwnedFd>,
    tasks: &mut Vec<Task>,
) -> io::Result<()> {
    let program = &start.program;
    let directory = Path::new(&program.directory);
    let node = start.parts.iter().position(|part| part.rank == allocation.rank).ok_or(io::ErrorKind::InvalidData)?;

    for (local, number) in start.parts[node].tasks.iter().copied().enumerate() {
        let mut variables = allocation.task_variables(start, node, local);
        match mpi_server {
            Some(server) => server.add_variables(&mut variables, number),
            None if program.mpi.is_some() => mpi::environment::make_init_fail(&mut variables),
            None => {}
        }
        let path = |pattern: &String| directory.join(output_files::expand(pattern, &variables));

        // Each task may truncate its output files, because no output is written until all local tasks have started.
        // A file that several machines share is only appended to: `srun` has already truncated it.
        let appends = |pattern| program.appends || (start.parts.len() > 1 && output_files::is_shared(pattern));
        let create = |pattern| output_files::create(&path(pattern), appends(pattern));
        let stdout = program.stdout.as_ref().map(create).transpose()?;
        let stderr = program.stderr.as_ref().map(create).transpose()?;
        let stdin = match &program.input {
            Input::None => Stdio::null(),
            Input::OneTask(reader) if *reader != number => Stdio::null(),
            Input::File(pattern) => output_files::open_input(&path(pattern))?.into(),
            Input::All | Input::OneTask(_) => srun_stdin.take().map_or_else(Stdio::piped, Stdio::from),
        };

        let mut command = exec::command(&program.inherited, &program.words);
        command.envs(&variables.0).current_dir(directory).stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
        let terminal = terminal::prepare(&mut command, program.terminal, number)?;
        let mut leader = Leader::spawn(&mut command).map_err(|error| {
            io::Error::other(format!("cannot start task {number} in {}: {error}", directory.display()))
        })?;
        if let Some(terminal) = &terminal {
            terminal::connect(&mut leader, terminal)?;
        }
        tasks.push(Task { number, leader, terminal, has_exited: false, files: [stdout, stderr] });
    }
    Ok(())
}

/// Relays input, output and signals, until all tasks have exited and their output is closed.
async fn follow(
    allocation: &Allocation,
    start: &StartStep,
    mpi_server: Option<&mpi::Server>,
    tasks: &mut [Task],
    mut child_exits: tokio::signal::unix::Signal,
    mut controls: UnboundedReceiver<Control>,
    events: &Events,
) -> io::Result<()> {
    let window = Semaphore::new(OUTPUT_WINDOW);
    let router = OutputRouter { events, window, closed: RefCell::default(), abandoned: CancellationToken::new() };

    // `feeds` copy the buffered stdin of `srun` to the tasks. `copies` copy the tasks' stdout and stderr.
    let spool = Spool::new(&allocation.directory.0)?;
    let mut feeds: FuturesUnordered<_> =
        tasks.iter_mut().filter_map(|task| task.leader.child.stdin.take()).map(|stdin| spool.feed(stdin)).collect();
    let takes_input = !feeds.is_empty();
    let mut copies: FuturesUnordered<_> = tasks.iter_mut().flat_map(|task| router.copies(start, task)).collect();

    let mut is_input_unacknowledged = false;
    let mut has_sent_fatal_signal = false;
    let mut is_job_stopping = false;
    while !copies.is_empty() || tasks.iter().any(|task| !task.has_exited) {
        tokio::select! {
            Some(control) = controls.recv() => match control {
                Control::Terminate if is_job_stopping => {}
                Control::Terminate => {
                    is_job_stopping = true;
                    for task in tasks.iter() {
                        task.leader.terminate();
                    }
                }
                Control::Order(Frame { message: Order::Input, data }) => {
                    is_input_unacknowledged = true;
                    if takes_input {
                        spool.append(&data)?;
                    }
                }
                Control::Order(Frame { message: Order::Signal(signal), .. }) => {
                    let is_fatal = send_signal(tasks, signal);
                    has_sent_fatal_signal |= is_fatal;
                }
                Control::Order(Frame { message: Order::Mpi(order), data }) => {
                    if let Some(server) = mpi_server {
                        server.handle_order(order, &data);
                    }
                    if order == MpiOrder::Break {
                        has_sent_fatal_signal = true;
                        kill_world(tasks);
                    }
                }
                Control::Order(Frame { message: Order::Resize(size), .. }) => resize(tasks, size),
                Control::Order(Frame { message, .. }) => router.handle_order(&message),
            },
            () = spool.has_space(), if is_input_unacknowledged => {
                is_input_unacknowledged = false;
                events.send(Event::InputTaken, Bytes::new());
            }
            _ = child_exits.recv() => report_exits(tasks, events),
            Some(()) = copies.next() => {}
            Some(_) = feeds.next() => {}
        }

        // After a fatal signal, or with a terminal, do not wait for background processes to close the output.
        if (has_sent_fatal_signal || start.program.terminal.is_some()) && tasks.iter().all(|task| task.has_exited) {
            router.abandoned.cancel();
        }
    }

    // If the job is being stopped, let the tasks' child processes use the grace period too. The loop needs no timeout,
    // because this whole process exits when that period ends.
    while is_job_stopping && !tasks.iter().all(|task| sessions::is_empty(task.leader.pid())) {
        sleep(STRAY_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Signals all tasks. Returns whether the signal is meant to terminate them.
fn send_signal(tasks: &[Task], number: i32) -> bool {
    let Ok(signal) = Signal::try_from(number) else { return false };
    for task in tasks {
        task.leader.signal(signal);
    }
    matches!(signal, Signal::SIGHUP | Signal::SIGINT | Signal::SIGQUIT | Signal::SIGTERM | Signal::SIGKILL)
}

/// Kills the tasks of a broken MPI world. A task with a terminal survives, because it is usually the user's shell.
fn kill_world(tasks: &[Task]) {
    for task in tasks.iter().filter(|task| task.terminal.is_none()) {
        task.leader.signal(Signal::SIGKILL);
    }
}

fn resize(tasks: &[Task], (rows, columns): WindowSize) {
    for terminal in tasks.iter().filter_map(|task| task.terminal.as_ref()) {
        terminal.resize(rows, columns);
    }
}

fn report_exits(tasks: &mut [Task], events: &Events) {
    for task in tasks.iter_mut().filter(|task| !task.has_exited) {
        if let Some(code) = task.leader.exit_code() {
            task.has_exited = true;
            events.send(Event::Exited { task: task.number, code }, Bytes::new());
        }
    }
}

/// Kills the remaining processes in the tasks' process groups, and waits for them to exit.
async fn kill(tasks: Vec<Task>) {
    for task in &tasks {
        task.leader.signal(Signal::SIGKILL);
    }

    let deadline = Instant::now() + KILL_TIMEOUT;
    for Task { mut leader, .. } in tasks {
        let mut is_alive = || matches!(leader.child.try_wait(), Ok(None)) || killpg(leader.pid(), None).is_ok();
        while is_alive() && Instant::now() < deadline {
            sleep(KILL_POLL_INTERVAL).await;
        }
    }
}

impl OutputRouter<'_> {
    fn handle_order(&self, order: &Order) {
        match order {
            Order::OutputTaken(_) => self.window.add_permits(1),
            Order::CloseOutput(stream) => drop(self.closed.borrow_mut().insert(*stream)),
            Order::DiscardOutput => self.window.close(),
            Order::Input | Order::Resize(_) | Order::Signal(_) | Order::Mpi(_) => {}
        }
    }

    /// The futures that copy a task's stdout and stderr.
    fn copies<'a>(&'a self, start: &StartStep, task: &mut Task) -> Vec<impl Future<Output = ()> + use<'a>> {
        let child = &mut task.leader.child;
        let pipes: [Option<Box<dyn AsyncRead + Send + Unpin>>; 2] =
            [child.stdout.take().map(|pipe| Box::new(pipe) as _), child.stderr.take().map(|pipe| Box::new(pipe) as _)];
        let task_count = start.parts.iter().map(|part| part.tasks.len() as u64).sum();
        let streams =
            [Stream::Stdout, Stream::Stderr].into_iter().zip(pipes.into_iter().flatten()).zip(&mut task.files);
        let number = task.number;

        let copy = |((stream, pipe), file): ((Stream, _), &mut Option<File>)| {
            let output = Output::new(pipe, &self.abandoned);
            let lines = Lines::new(number, task_count, start.program.has_labels, start.program.is_unbuffered);
            let file = file.take();
            async move {
                match file {
                    Some(file) => self.copy_to_file(output, lines, file).await,
                    None => self.copy_to_srun(output, number, stream).await,
                }
            }
        };
        streams.map(copy).collect()
    }

    async fn copy_to_srun(&self, mut output: Output<'_>, task: u64, stream: Stream) {
        loop {
            let data = Bytes::copy_from_slice(output.next().await.unwrap_or_default());
            let is_last = data.is_empty() || self.closed.borrow().contains(&stream);
            if let Ok(permit) = self.window.acquire().await {
                permit.forget();
                self.events.send(Event::Output { task, stream }, data);
            }
            if is_last {
                return;
            }
        }
    }

    async fn copy_to_file(&self, mut output: Output<'_>, mut lines: Lines, mut file: File) {
        let mut is_whole = true;
        loop {
            let data = output.next().await.unwrap_or_default();
            if let Err(error) = file.write_all(&lines.push(data))
                && is_whole
            {
                is_whole = false;
                self.events.send(Event::OutputLost(error.to_string()), Bytes::new());
            }
            if data.is_empty() {
                return;
            }
        }
    }
}
