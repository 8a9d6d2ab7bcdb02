//! Makes the tasks of a step one MPI world.
//!
//! In `MPI_Init`, a program asks its launcher for its rank, publishes its network addresses, waits at a barrier, and
//! reads the addresses of the other ranks. From then on, the ranks talk directly. MPICH and Intel MPI ask in [`pmi`],
//! and Open MPI asks in [`pmix`]. An MPI rank is a task's number; elsewhere in [`super`], "rank" means a machine.
//!
//! ```text
//! program ── PMI-1 or PMIx ──► Server ── MpiReport ──► World
//!                           each machine ◄─ MpiOrder ─ coordinator
//! ```
//!
//! 1. `srun` decides whether its step is a world ([`environment::prepare`]).
//! 2. Each member starts a [`Server`] on a loopback port, which the tasks find in their variables.
//! 3. A [`Session`] answers one program from the step's [`Layout`] and the machine's [`Store`]. It does no I/O.
//! 4. At a barrier, the server reports what the program has published. When all tasks have arrived, the [`World`]
//!    sends all of it to every machine.
//! 5. If a task fails the others, the world is *broken*, and the members kill the tasks.
//! 6. However a program ends, its server removes the files that it has registered ([`cleanup`]).
//!
//! A step with one task needs no coordinator: each of its programs is a world of its own, which cannot break.
//!
//! Deliberately missing: PMI-2, spawning ranks, the name service, and barriers among only some of the tasks.

mod cleanup;
pub(super) mod environment;
mod layout;
mod pmi;
mod pmix;
mod server;
mod session;
mod store;
#[cfg(test)]
mod tests;
mod world;

use self::{layout::Layout, session::Session, store::Store};
pub(super) use self::{
    server::Server,
    world::{Decision, World},
};

/// The entry point for fuzzers. Answers `input` as one connection to a world with three tasks and the id 0, whose
/// barriers never block. Returns the replies up to the first invalid request.
pub fn replay(input: &[u8]) -> Vec<u8> {
    let layout = Layout { id: 0, machine_of: vec![0, 0, 1], hostnames: vec!["n1".into(), "n2".into()], own_machine: 0 };
    let mut session = Session::new(&layout);
    session.input.extend_from_slice(input);

    let mut replies = Vec::new();
    while let Ok(Some(answer)) = session.answer_next(&Store::default()) {
        replies.extend(answer.reply);
    }
    replies
}
