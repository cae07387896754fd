//! `redynamo top`: a live view of the cluster that polls all nodes once a second.

use std::io::{self, Write, stdout};
use std::time::Duration;

use termion::cursor::{Goto, HideCursor};
use termion::event::Key;
use termion::input::TermRead;
use termion::raw::IntoRawMode;
use termion::screen::IntoAlternateScreen;
use termion::{clear, terminal_size};
use tokio::time::{Instant, sleep, sleep_until};

use super::survey::{Entrance, take_survey};
use redynamo_admin::survey::top::Screen;

/// The polling intervals for the cluster and for the keyboard.
const EVERY: Duration = Duration::from_secs(1);
const KEYS_EVERY: Duration = Duration::from_millis(50);

/// Shows the cluster until the user presses q, even while it is unreachable.
pub async fn run(entrance: &Entrance) -> io::Result<()> {
    let keys = termion::async_stdin().keys();
    let output = stdout().into_raw_mode()?.into_alternate_screen()?;
    let terminal = HideCursor::from(output);
    tokio::select! {
        () = until_ended(keys) => Ok(()),
        failed = watch(entrance, terminal) => failed,
    }
}

async fn until_ended(mut keys: impl Iterator<Item = io::Result<Key>>) {
    while !matches!(
        keys.next(),
        Some(Ok(Key::Char('q') | Key::Esc | Key::Ctrl('c')))
    ) {
        sleep(KEYS_EVERY).await;
    }
}

/// Polls the cluster and redraws in a loop. Returns only on a terminal error.
async fn watch(entrance: &Entrance, mut terminal: impl Write) -> io::Result<()> {
    let mut screen = Screen::default();
    let mut next = Instant::now();
    let (mut shown, mut size) = (Vec::new(), (0, 0));
    loop {
        let (width, height) = terminal_size()?;
        let lines = screen.draw(width.into(), height.into());
        if std::mem::replace(&mut size, (width, height)) != size || lines.len() < shown.len() {
            write!(terminal, "{}", clear::All)?;
            shown.clear();
        }
        // Each line fills the width. One that is unchanged is left alone, so that its text stays selected.
        for ((at, line), row) in lines.iter().enumerate().zip(1..=height) {
            if shown.get(at) != Some(line) {
                write!(terminal, "{}{line}", Goto(1, row))?;
            }
        }
        terminal.flush()?;
        shown = lines;
        sleep_until(next).await;
        next = Instant::now() + EVERY;
        screen.take(take_survey(entrance).await);
    }
}
