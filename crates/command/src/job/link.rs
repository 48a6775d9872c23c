//! Starts a supervisor, and connects it to its caller by a socket, whose end tells the supervisor that the caller has gone.
//!
//! Safe Rust can pass a file descriptor only as a standard stream. The socket therefore arrives as the supervisor's input, and
//! carries the real input. It also carries the arguments, so that `pkill -f` with the caller's arguments spares the supervisor.

use std::cell::Cell;
use std::ffi::{CStr, OsStr, OsString};
use std::fs::File;
use std::future::pending;
use std::io::{self, BufRead, BufReader, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use rustix::process::Pid;
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};
use tokio::io::AsyncReadExt;

use super::setup_error;
use crate::error::CliError;

/// The name in `ps`, which `killall mangrove` does not match.
const PROCESS_NAME: &CStr = c"job-supervisor";

/// The caller's end of the link. Dropping it kills the job.
pub struct Supervisor(UnixStream);

impl Supervisor {
    /// Returns the command that starts a supervisor. The job inherits its variables and its output. `role` is the argument
    /// that selects the supervisor's code.
    pub fn command(role: &str) -> io::Result<(Self, Command)> {
        // This path also works after an upgrade has replaced the program.
        let program =
            if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
        let (own_end, other_end) = UnixStream::pair()?;
        let mut command = Command::new(program);
        command.arg0(OsStr::from_bytes(PROCESS_NAME.to_bytes())).arg(role).stdin(OwnedFd::from(other_end));
        Ok((Self(own_end), command))
    }

    /// Sends the job's input and the supervisor's arguments. The supervisor must have started, and its command be dropped.
    pub fn send_task(&mut self, input: BorrowedFd<'_>, arguments: &[OsString]) -> io::Result<()> {
        let descriptors = [input];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(&self.0, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
        self.0.write_all((serde_json::to_string(arguments)? + "\n").as_bytes())
    }

    /// Waits for the process ID of the command. This fails if the supervisor exits without starting it.
    pub(super) fn wait_for_start(&self) -> io::Result<Pid> {
        let mut bytes = [0; 4];
        (&self.0).read_exact(&mut bytes)?;
        Pid::from_raw(i32::from_ne_bytes(bytes)).ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Waits for the code of [`Caller::dismiss`]. This fails if the supervisor exits instead.
    pub(super) fn wait_for_dismissal(&self) -> io::Result<u8> {
        let mut bytes = [0];
        (&self.0).read_exact(&mut bytes)?;
        Ok(u8::from_ne_bytes(bytes))
    }
}

/// The supervisor's end of the link.
pub struct Caller {
    socket: UnixStream,
    is_dismissed: Cell<bool>,
}

impl Caller {
    /// Makes this process a supervisor, and returns its arguments.
    pub fn connect() -> Result<(Self, Vec<OsString>), CliError> {
        // The caller takes an exit code for the command's, so a supervisor that cannot finish must not have one.
        let report_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report_panic(panic);
            std::process::abort();
        }));
        Self::receive_task().map_err(setup_error)
    }

    fn receive_task() -> io::Result<(Self, Vec<OsString>)> {
        #[cfg(target_os = "linux")]
        rustix::thread::set_name(PROCESS_NAME)?;
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
        let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next() else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        dup2_stdin(descriptors.next().ok_or(io::ErrorKind::UnexpectedEof)?)?;
        let mut line = String::new();
        BufReader::new(&socket).read_line(&mut line)?;
        Ok((Self { socket, is_dismissed: Cell::new(false) }, serde_json::from_str(&line)?))
    }

    pub(super) fn report_start(&self, command: Pid) {
        // A caller that has gone is noticed elsewhere.
        let _ = (&self.socket).write_all(&command.as_raw_pid().to_ne_bytes());
    }

    /// Waits until the caller has died or has given up the job. A dismissed caller never counts as gone.
    pub async fn wait_until_gone(&self) {
        // A supervisor that cannot watch its caller must end the job too.
        let _ = self.wait_for_end_of_input().await;
        if self.is_dismissed.get() {
            pending().await
        }
    }

    async fn wait_for_end_of_input(&self) -> io::Result<u8> {
        self.socket.set_nonblocking(true)?;
        // The caller sends nothing after the task.
        tokio::net::UnixStream::from_std(self.socket.try_clone()?)?.read_u8().await
    }

    /// Lets the caller exit with `code` while the job continues. The supervisor gives up its standard streams, so that the
    /// reader of a pipe does not wait for it.
    pub fn dismiss(&self, code: u8) -> io::Result<()> {
        let null = File::options().read(true).write(true).open("/dev/null")?;
        (&self.socket).write_all(&[code])?;
        self.is_dismissed.set(true);
        dup2_stdin(&null)?;
        dup2_stdout(&null)?;
        Ok(dup2_stderr(&null)?)
    }
}
