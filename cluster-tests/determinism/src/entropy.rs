//! Replaces `getrandom`, the source of randomness of the whole process.
//!
//! The election time-outs of openraft, tokio's choices among branches and waiters, and the order of hash maps all
//! depend on `getrandom`, and so do keys and ids. A simulation replaces it by a generator with a seed. Some values also depend on counters of
//! the process (tokio numbers its runtimes), so each simulation needs a process of its own.

#![allow(unsafe_code, reason = "the symbol of a C library is replaced")]

use std::{
    ffi::{c_long, c_uint, c_void},
    mem, ptr, slice,
    sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, Ordering},
};

use nix::libc;

static SEEDED: AtomicBool = AtomicBool::new(false);
static STATE: AtomicU64 = AtomicU64::new(0);

/// From now on, all randomness of this process depends on `seed`. Threads keep the random values that they already
/// have, so call this before the simulating thread is created.
pub fn seed(seed: u64) {
    STATE.store(seed, Ordering::SeqCst);
    assert!(!SEEDED.swap(true, Ordering::SeqCst), "a process has one simulation");
}

/// As getrandom(2).
#[unsafe(no_mangle)]
extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if !SEEDED.load(Ordering::SeqCst) {
        // SAFETY: the arguments are passed on unchanged from the caller of getrandom(2).
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize };
    }
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller of getrandom(2) owns a buffer of `length` bytes.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer.cast::<u8>(), length) };
    for chunk in buffer.chunks_mut(8) {
        let bytes = mix(STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::SeqCst)).to_le_bytes();
        chunk.copy_from_slice(&bytes[..chunk.len()]);
    }
    length as isize
}

/// As syscall(2), by which `ring` calls `getrandom`.
///
/// # Safety
/// That of the system call.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
    // No `OnceLock`, which itself makes system calls.
    static ORIGINAL: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());
    if number == libc::SYS_getrandom && SEEDED.load(Ordering::SeqCst) {
        return getrandom(a as *mut c_void, b, 0) as c_long;
    }
    if ORIGINAL.load(Ordering::Relaxed).is_null() {
        // SAFETY: the name ends with a zero.
        ORIGINAL.store(unsafe { libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()) }, Ordering::Relaxed);
    }
    // SAFETY: this is the type of the C library's function, and the arguments are passed on unchanged.
    unsafe {
        let original: unsafe extern "C" fn(c_long, ...) -> c_long = mem::transmute(ORIGINAL.load(Ordering::Relaxed));
        original(number, a, b, c, d, e, f)
    }
}

/// splitmix64
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
