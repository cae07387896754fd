//! `exit-with-stdin yes`: a thread that detects the exit of the parent process, which closes this process's standard input.

use std::io::{self, Read};
use std::thread;

/// Calls `then` when standard input closes. Any input is discarded.
pub(crate) fn when_stdin_closes(then: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new()
        .name("lifeline".to_owned())
        .spawn(move || call_after_eof(io::stdin(), then))
        .map(drop)
}

fn call_after_eof(mut input: impl Read, then: impl FnOnce()) {
    // A read error counts as the end of the input.
    let _ = io::copy(&mut input, &mut io::sink());
    then();
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn callback_runs_when_the_input_pipe_closes() {
        let (mut reader, writer) = io::pipe().unwrap();
        let (sender, receiver) = mpsc::channel();
        let waiting =
            thread::spawn(move || call_after_eof(&mut reader, move || sender.send(()).unwrap()));
        io::Write::write_all(&mut &writer, b"noise\n").unwrap();
        assert_eq!(receiver.try_recv(), Err(mpsc::TryRecvError::Empty));
        drop(writer);
        waiting.join().unwrap();
        assert_eq!(receiver.recv(), Ok(()));
    }
}
