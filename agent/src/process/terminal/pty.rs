//! Terminals for commands and jobs.

use std::{io, os::fd::OwnedFd};

use rustix::{
    fs::{Mode, OFlags},
    pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt},
    termios::{InputModes, OptionalActions, Winsize, tcgetattr, tcsetattr, tcsetwinsize},
};
use tokio::fs::File;

/// A new terminal, as its user sees it.
pub struct Terminal {
    side: OwnedFd,
    /// The name of the other side, which programs open.
    pub name: String,
}

impl Terminal {
    pub fn open(rows: u32, columns: u32) -> io::Result<Self> {
        let side = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        grantpt(&side)?;
        unlockpt(&side)?;
        let name = ptsname(&side, Vec::new())?.into_string().map_err(io::Error::other)?;
        // Backspace takes back a whole character.
        let mut settings = tcgetattr(&side)?;
        settings.input_modes |= InputModes::IUTF8;
        tcsetattr(&side, OptionalActions::Now, &settings)?;
        let terminal = Self { side, name };
        terminal.resize(rows, columns);
        Ok(terminal)
    }

    /// Changes the size, and tells the program.
    pub fn resize(&self, rows: u32, columns: u32) {
        let [ws_row, ws_col] = [rows, columns].map(|cells| u16::try_from(cells).unwrap_or(u16::MAX));
        let _ = tcsetwinsize(&self.side, Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 });
    }

    /// The other side, for a program's standard streams.
    pub fn inside(&self) -> io::Result<OwnedFd> {
        Ok(rustix::fs::open(&self.name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// This side, to read from or to write to.
    pub fn file(&self) -> io::Result<File> {
        Ok(File::from_std(self.side.try_clone()?.into()))
    }
}
