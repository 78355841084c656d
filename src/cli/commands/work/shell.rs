//! The shell that runs one package's command: a child process in its own process group, with three pipes.
//!
//! The child sets its parent-death signal before `exec`. `std::process::Command` can run such code only after a `fork`,
//! which copies the worker's page tables and takes longer than a short command runs. On Linux, the child therefore
//! shares the worker's memory until `exec`, as it does inside `posix_spawn`.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};

use rustix::process::{Pid, WaitOptions, waitpid};
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;

/// Dropping it does not kill the process. It is reaped whenever it exits.
pub struct Shell {
    /// Also the id of its process group.
    pub id: u32,
    pub stdin: Sender,
    pub stdout: Receiver,
    pub stderr: Receiver,
    pub exit: JoinHandle<io::Result<ExitStatus>>,
}

impl Shell {
    /// Uses only the program, arguments, variables and directory of `command`. Like [`super::watchdog::bind`], it must not
    /// be called on the blocking pool. `Command` replaces an argument that contains NUL, so the caller must refuse those.
    pub fn start(command: Command) -> io::Result<Self> {
        let ((input, stdin), (stdout, output), (stderr, error)) = (io::pipe()?, io::pipe()?, io::pipe()?);
        let stdin = Sender::from_owned_fd(stdin.into())?;
        let (stdout, stderr) = (Receiver::from_owned_fd(stdout.into())?, Receiver::from_owned_fd(stderr.into())?);
        let mut exits = signal(SignalKind::child())?;
        let pid = spawn(command, [input.into(), output.into(), error.into()])?;
        let exit = tokio::spawn(async move {
            loop {
                exits.recv().await;
                if let Some((_, status)) = waitpid(Some(pid), WaitOptions::NOHANG)? {
                    return Ok(ExitStatus::from_raw(status.as_raw()));
                }
            }
        });
        Ok(Self { id: pid.as_raw_pid().cast_unsigned(), stdin, stdout, stderr, exit })
    }
}

fn spawn(mut command: Command, stdio: [OwnedFd; 3]) -> io::Result<Pid> {
    #[cfg(target_os = "linux")]
    if !wharf_base::platform::is_portable() {
        return linux::spawn(&command, &stdio);
    }
    let [input, output, error] = stdio;
    Ok(Pid::from_child(&command.stdin(input).stdout(output).stderr(error).process_group(0).spawn()?))
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "the child only makes system calls, while this thread is suspended")]
mod linux {
    use std::collections::BTreeMap;
    use std::convert::Infallible;
    use std::ffi::{CString, OsStr, c_char, c_int, c_void};
    use std::mem::{MaybeUninit, zeroed};
    use std::os::fd::{AsRawFd, OwnedFd};
    use std::os::unix::ffi::OsStrExt;
    use std::process::Command;
    use std::{io, iter, ptr};

    use rustix::process::{Pid, WaitOptions, getpid, waitpid};

    use crate::commands::work::watchdog;

    /// In units of 16 bytes, the stack's alignment. The largest item on it is the path that `execvpe` builds.
    const STACK_LEN: usize = 4 << 10;

    /// What the child needs. It must not allocate or take a lock, because the worker's other threads keep running.
    struct Plan<'a> {
        arguments: Vec<*const c_char>,
        variables: Vec<*const c_char>,
        directory: Option<CString>,
        stdio: &'a [OwnedFd; 3],
        parent: Pid,
        signal_mask: libc::sigset_t,
        /// The child sets it if it cannot execute the program.
        error: Option<io::Error>,
    }

    pub fn spawn(command: &Command, stdio: &[OwnedFd; 3]) -> io::Result<Pid> {
        let c_string = |text: &OsStr| CString::new(text.as_bytes());
        let arguments = iter::once(command.get_program()).chain(command.get_args()).map(c_string);
        let (arguments, variables) = (arguments.collect::<Result<Vec<_>, _>>()?, variables(command)?);
        let mut plan = Plan {
            arguments: pointers(&arguments),
            variables: pointers(&variables),
            directory: command.get_current_dir().map(|path| c_string(path.as_os_str())).transpose()?,
            stdio,
            parent: getpid(),
            signal_mask: unsafe { zeroed() },
            error: None,
        };
        let mut stack = Box::<[u128]>::new_uninit_slice(STACK_LEN);
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
        let pid = unsafe {
            // One of the worker's signal handlers must not run in the child.
            let mut all = MaybeUninit::uninit();
            libc::sigfillset(all.as_mut_ptr());
            libc::pthread_sigmask(libc::SIG_SETMASK, all.as_ptr(), &raw mut plan.signal_mask);
            // It returns once the child has called `exec` or has exited.
            let pid = check(libc::clone(child, stack.as_mut_ptr_range().end.cast(), flags, (&raw mut plan).cast()));
            // The worker can have inherited a mask that would hide the child's exit.
            libc::sigdelset(&raw mut plan.signal_mask, libc::SIGCHLD);
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const plan.signal_mask, ptr::null_mut());
            Pid::from_raw_unchecked(pid?)
        };
        let Some(error) = plan.error else { return Ok(pid) };
        rustix::io::retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()))?;
        Err(error)
    }

    /// This process's environment with the changes of `command`, as `NAME=VALUE`.
    fn variables(command: &Command) -> io::Result<Vec<CString>> {
        let inherited: Vec<_> = std::env::vars_os().collect();
        let inherited = inherited.iter().map(|(name, value)| (name.as_os_str(), Some(value.as_os_str())));
        let all: BTreeMap<_, _> = inherited.chain(command.get_envs()).collect();
        let set = all.into_iter().filter_map(|(name, value)| Some([name.as_bytes(), b"=", value?.as_bytes()].concat()));
        Ok(set.map(CString::new).collect::<Result<_, _>>()?)
    }

    fn pointers(strings: &[CString]) -> Vec<*const c_char> {
        strings.iter().map(|string| string.as_ptr()).chain([ptr::null()]).collect()
    }

    fn check(result: c_int) -> io::Result<c_int> {
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
    }

    extern "C" fn child(plan: *mut c_void) -> c_int {
        let plan = unsafe { &mut *plan.cast::<Plan<'_>>() };
        plan.error = exec(plan).err();
        127
    }

    fn exec(plan: &Plan<'_>) -> io::Result<Infallible> {
        watchdog::die_with(plan.parent)?;
        unsafe {
            check(libc::setpgid(0, 0))?;
            for (target, pipe) in (0..).zip(plan.stdio) {
                check(libc::dup2(pipe.as_raw_fd(), target))?;
            }
            if let Some(directory) = &plan.directory {
                check(libc::chdir(directory.as_ptr()))?;
            }
            // An ignored signal stays ignored, as under `nohup`. SIGPIPE is ignored only because Rust's runtime does so.
            for signal in 1..libc::SIGSYS {
                let mut action: libc::sigaction = zeroed();
                libc::sigaction(signal, ptr::null(), &raw mut action);
                if signal == libc::SIGPIPE || ![libc::SIG_DFL, libc::SIG_IGN].contains(&action.sa_sigaction) {
                    libc::signal(signal, libc::SIG_DFL);
                }
            }
            libc::sigprocmask(libc::SIG_SETMASK, &raw const plan.signal_mask, ptr::null_mut());
            libc::execvpe(plan.arguments[0], plan.arguments.as_ptr(), plan.variables.as_ptr());
        }
        Err(io::Error::last_os_error())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tokio::io::AsyncReadExt;

    use super::*;

    fn command(script: &str, directory: &Path) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(directory).env("ADDED", "a=é\n").env("HOME", "/").env_remove("PWD");
        command.env_remove("CARGO_PKG_NAME");
        command
    }

    #[tokio::test]
    async fn a_shell_starts_as_with_the_standard_library() {
        let directory = tempfile::tempdir().unwrap();
        let script =
            "pwd; env | sort; ls /dev/fd/; sh -c 'kill -PIPE $$'; echo $?; sh -c 'kill -TERM $$'; echo $?; exit 3";
        let expected = command(script, directory.path()).output().unwrap();

        let (mut shell, mut output) = (Shell::start(command(script, directory.path())).unwrap(), String::new());
        shell.stdout.read_to_string(&mut output).await.unwrap();
        assert_eq!(output, String::from_utf8(expected.stdout).unwrap());
        assert_eq!(shell.exit.await.unwrap().unwrap(), expected.status);
    }

    #[tokio::test]
    async fn a_shell_leads_its_own_process_group() {
        let shell = Shell::start(command("read line", Path::new("/"))).unwrap();
        let pid = Pid::from_raw(shell.id.cast_signed());
        assert_eq!(rustix::process::getpgid(pid).ok(), pid);
    }

    #[tokio::test]
    async fn a_failure_before_exec_is_an_error() {
        let kind = |command| Shell::start(command).err().map(|error| error.kind());
        assert_eq!(kind(command("true", Path::new("/no/such/directory"))), Some(io::ErrorKind::NotFound));
        assert_eq!(kind(Command::new("no-such-program")), Some(io::ErrorKind::NotFound));
        let mut with_nul = command("true", Path::new("/"));
        with_nul.env("A", "\0");
        assert_eq!(kind(with_nul), Some(io::ErrorKind::InvalidInput));
    }
}
