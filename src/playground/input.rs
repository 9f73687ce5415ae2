//! Input of the playground: single keys from a terminal, lines from anything else.

use std::{
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    mem, thread,
};

use libc::STDIN_FILENO;
use tokio::sync::mpsc;

use crate::error::Fatal;

/// Length at which a line is cut off. Every command is far shorter.
const MAX_LINE_BYTES: u64 = 200;

const CTRL_D: u8 = 0x04;
const ESCAPE: u8 = 0x1b;

#[derive(Clone, Copy)]
pub enum Action {
    Write,
    Kill,
    Freeze,
    Cut,
    Erase,
    Restart,
    Add,
    Lead,
    Move,
    Status,
    Help,
    Quit,
}

/// Actions with their names and descriptions. The first letter of a name is its key.
const ACTIONS: [(Action, &str, &str); 12] = [
    (Action::Write, "write", "turn a steady load on or off"),
    (Action::Kill, "kill", "kill the leader"),
    (Action::Freeze, "freeze", "freeze the leader, or thaw a frozen member"),
    (Action::Cut, "cut", "cut the leader off from the others, or connect a member again"),
    (Action::Erase, "erase", "erase the leader's data, and let it heal itself"),
    (Action::Restart, "restart", "restart the members that do not run, or else the leader"),
    (Action::Add, "add", "add a member"),
    (Action::Lead, "lead", "move the lead to the next member"),
    (Action::Move, "move", "take over from etcd, if started with --from-etcd"),
    (Action::Status, "status", "show the members"),
    (Action::Help, "help", "show this list"),
    (Action::Quit, "quit", "count the writes and end, as Ctrl-C does"),
];

/// Action with the member that it names, or the mistake in the input.
type Parsed = Result<(Action, Option<u16>), Fatal>;

/// Parses a line. Returns `None` for an empty line or a comment.
fn parse(line: &str) -> Option<Parsed> {
    let line = line.trim_start_matches('\u{feff}').split('#').next()?.trim().to_lowercase();
    let mut words = line.split_whitespace();
    let word = words.next().map(|word| if word == "?" { "help" } else { word })?;
    let mistake = |remedy: &str| {
        Some(Err(Fatal::new(format!("`{}` is not a command", line.escape_debug()), remedy)))
    };
    let found = ACTIONS.iter().find(|(_, name, _)| word == *name || word == &name[..1]);
    let Some(&(action, name, _)) = found else { return mistake("`h` lists the commands") };
    let is_bare = matches!(
        action,
        Action::Write | Action::Move | Action::Status | Action::Help | Action::Quit
    );
    match (words.next().map(|id| id.trim_start_matches("store").parse()), words.next()) {
        (None, _) => Some(Ok((action, None))),
        _ if is_bare => mistake(&format!("`{name}` takes no argument")),
        (Some(Ok(id)), None) => Some(Ok((action, Some(id)))),
        _ => mistake(&format!("name one member, as in `{name} 2`")),
    }
}

/// Commands from standard input. Dropping it restores the terminal.
pub struct Input {
    commands: mpsc::Receiver<Parsed>,
    terminal: Option<Terminal>,
}

impl Input {
    pub fn open() -> io::Result<Self> {
        let (sender, commands) = mpsc::channel(1);
        let reader = thread::Builder::new().name("input".to_owned());
        let mut terminal = None;
        if !io::stdin().is_terminal() {
            reader.spawn(move || read_lines(&sender))?;
        } else if !is_background_job() {
            terminal = Some(Terminal::for_keys()?);
            reader.spawn(move || read_keys(&sender))?;
        }
        Ok(Self { commands, terminal })
    }

    pub fn has_keys(&self) -> bool {
        self.terminal.is_some()
    }

    /// Returns the next command. After the end of the input, it never returns.
    pub async fn next(&mut self) -> Parsed {
        match self.commands.recv().await {
            Some(command) => command,
            None => std::future::pending().await,
        }
    }

    pub fn print_help(&self) {
        if self.has_keys() {
            say!("Keys (a digit first chooses the member: 2 k kills member 2):");
        } else {
            say!("Commands on standard input (a number chooses the member: kill 2):");
        }
        for (_, name, description) in ACTIONS {
            say!("  {}  {name:<8} {description}", &name[..1]);
        }
    }
}

fn read_lines(commands: &mpsc::Sender<Parsed>) -> Option<()> {
    let mut input = io::stdin().lock();
    loop {
        let mut line = Vec::new();
        input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).ok()?;
        if *line.last()? != b'\n' {
            input.skip_until(b'\n').ok()?;
        }
        if let Some(command) = parse(&String::from_utf8_lossy(&line)) {
            commands.blocking_send(command).ok()?;
        }
    }
}

fn read_keys(commands: &mpsc::Sender<Parsed>) -> Option<()> {
    let (mut buffer, mut digit) = ([0; 4096], None);
    loop {
        let count = io::stdin().read(&mut buffer).ok().filter(|&count| count > 0)?;
        let keys = &buffer[..count];
        // Arrow keys and pasted commands contain letters that would kill and add members.
        if keys.contains(&ESCAPE) || count > 4 {
            digit = None;
            continue;
        }
        for &key in keys {
            let line = match key {
                CTRL_D => "quit".to_owned(),
                b'1'..=b'9' => {
                    say!("member {}: press k, f, c, e, r, l or a", digit.insert(char::from(key)));
                    continue;
                }
                b'!'..=b'~' => format!("{} {}", char::from(key), digit.take().unwrap_or(' ')),
                _ => continue,
            };
            if let Some(command) = parse(&line) {
                commands.blocking_send(command).ok()?;
            }
        }
    }
}

/// Returns whether another job has the terminal. Using it would then suspend this process.
fn is_background_job() -> bool {
    // SAFETY: both calls take and return only numbers.
    let (foreground, own) = unsafe { (libc::tcgetpgrp(STDIN_FILENO), libc::getpgrp()) };
    foreground > 0 && foreground != own
}

/// Earlier settings of the terminal, which are restored on drop.
struct Terminal(libc::termios);

impl Terminal {
    /// Turns off line editing and echo. Output and Ctrl-C work as before.
    fn for_keys() -> io::Result<Self> {
        // SAFETY: the struct consists of numbers, for which zero is valid.
        let mut settings: libc::termios = unsafe { mem::zeroed() };
        // SAFETY: the pointer is valid during the call.
        if unsafe { libc::tcgetattr(STDIN_FILENO, &raw mut settings) } != 0 {
            return Err(io::Error::last_os_error());
        }
        let earlier = Self(settings);
        settings.c_lflag &= !(libc::ICANON | libc::ECHO);
        settings.c_cc[libc::VMIN] = 1;
        settings.c_cc[libc::VTIME] = 0;
        // Ctrl-Z would hand these settings to the shell.
        settings.c_cc[libc::VSUSP] = libc::_POSIX_VDISABLE;
        Self::apply(&settings).map(|()| earlier)
    }

    fn apply(settings: &libc::termios) -> io::Result<()> {
        // SAFETY: the pointer is valid during the call.
        match unsafe { libc::tcsetattr(STDIN_FILENO, libc::TCSANOW, settings) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _terminal_is_gone = Self::apply(&self.0);
    }
}
