//! Runs blocking work on the simulation's thread, after a random delay.
//!
//! Some blocking work waits for a future, such as a bundle's bytes from another node. So each piece of work is a
//! coroutine, which yields the thread meanwhile.

#![allow(unsafe_code, reason = "a coroutine is a task of the runtime")]

use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    task::{Context, Poll, Waker},
};

use corosensei::{Coroutine, CoroutineResult, Yielder, stack::DefaultStack};
use hodei_common::blocking::Threads;
use tokio::{runtime::Handle, time::sleep};

use super::host::disk_delay;

/// The stack size of a coroutine, which is that of tokio's blocking threads.
const STACK_BYTES: usize = 2 << 20;

thread_local! {
    /// The yielder of the running coroutine, and the waker of its task.
    static RUNNING: Cell<Option<(*const Yielder<Waker, ()>, Waker)>> = const { Cell::new(None) };
    static SPARE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

pub struct Coroutines;

impl Threads for Coroutines {
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        // There is no runtime while the machine crashes, and the work is then dropped.
        let Ok(runtime) = Handle::try_current() else { return };
        let delay = disk_delay();
        runtime.spawn(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            Work::new(work).await;
        });
    }

    fn block_on(&self, _: &Handle, mut future: Pin<&mut dyn Future<Output = ()>>) {
        let (yielder, mut waker) = RUNNING.take().expect("only blocking work waits for a future");
        while future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            // SAFETY: this code runs in the coroutine that owns the yielder, so the pointer is still valid.
            waker = unsafe { &*yielder }.suspend(());
        }
        RUNNING.set(Some((yielder, waker)));
    }
}

struct Work(Option<Coroutine<Waker, (), ()>>);

// SAFETY: all runtimes of a simulation run on one thread.
unsafe impl Send for Work {}

impl Work {
    fn new(work: Box<dyn FnOnce() + Send>) -> Self {
        let stack = SPARE_STACKS.with_borrow_mut(Vec::pop);
        let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("there is memory for a stack"));
        Self(Some(Coroutine::with_stack(stack, |yielder, waker| {
            RUNNING.set(Some((yielder, waker)));
            work();
            RUNNING.set(None);
        })))
    }
}

impl Future for Work {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut coroutine = self.0.take().expect("the work has not ended");
        if coroutine.resume(cx.waker().clone()) == CoroutineResult::Yield(()) {
            self.0 = Some(coroutine);
            return Poll::Pending;
        }
        SPARE_STACKS.with_borrow_mut(|spare| spare.push(coroutine.into_stack()));
        Poll::Ready(())
    }
}
