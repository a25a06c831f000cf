//! ssh between the hosts, over their network: a command, its standard input, and what came of it.
//! Nobody is asked for a key.

use super::{Died, Outcome};
use std::io::{BufRead as _, BufReader, Read as _, Write as _, copy, stdin, stdout};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

const PORT: u16 = 22;
/// No command is silent for so long.
const SILENCE: Duration = Duration::from_mins(2);

/// Answers the other hosts' `ssh`.
pub fn serve() -> ExitCode {
    let Ok(listener) = TcpListener::bind(("0.0.0.0", PORT)) else { return ExitCode::FAILURE };
    for stream in listener.incoming().flatten() {
        std::thread::spawn(move || answer(&stream));
    }
    ExitCode::SUCCESS
}

/// The first line is the command; then both streams come back as one, and the exit code last.
fn answer(stream: &TcpStream) -> Outcome {
    let mut input = BufReader::new(stream.try_clone()?);
    let mut line = String::new();
    input.read_line(&mut line)?;
    let mut shell = Command::new("sh");
    shell
        .args(["-c", line.trim_end()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit());
    let mut child = shell.spawn()?;
    if let Some(mut to) = child.stdin.take() {
        std::thread::spawn(move || copy(&mut input, &mut to));
    }
    let mut said = Vec::new();
    child.stdout.take().map_or(Ok(0), |mut output| output.read_to_end(&mut said))?;
    let code = child.wait()?.code().unwrap_or(255);
    (&*stream).write_all(&said)?;
    Ok((&*stream).write_all(&[u8::try_from(code).unwrap_or(255)])?)
}

/// `ssh OPTIONS root@ADDRESS COMMAND...`; returns the exit code.
pub fn call(words: &[&str]) -> Outcome<u8> {
    let at = words
        .iter()
        .position(|word| word.starts_with("root@"))
        .ok_or_else(|| Died("ssh: who?".to_owned()))?;
    let address = words[at].trim_start_matches("root@");
    let refused = |error| Died(format!("ssh: connect to host {address} port {PORT}: {error}"));
    let to = format!("{address}:{PORT}").parse().map_err(|_| Died(format!("ssh: {address}?")))?;
    let stream = TcpStream::connect_timeout(&to, Duration::from_secs(10)).map_err(refused)?;
    writeln!(&stream, "{}", words[at + 1..].join(" "))?;
    let mut sender = stream.try_clone()?;
    std::thread::spawn(move || {
        let _ = copy(&mut stdin(), &mut sender);
        let _ = sender.shutdown(Shutdown::Write);
    });
    let mut said = Vec::new();
    // A host without power says nothing any more, not even that it is gone.
    stream.set_read_timeout(Some(SILENCE))?;
    (&stream).read_to_end(&mut said)?;
    let code = said
        .pop()
        .ok_or_else(|| Died(format!("Connection to {address} closed by remote host.")))?;
    stdout().write_all(&said)?;
    Ok(code)
}
