//! The entry point: parses the command line, starts logging and runs the requested action.

use std::cell::OnceCell;
use std::io::{Read, Write, stdin, stdout};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use redynamo::cli::output::{eprint_line, print_line};
use redynamo::cli::survey::Entrance;
use redynamo::cli::{self, Invocation, Surroundings};
use redynamo::config::{self, Settings};
use redynamo::tls::Tls;
use redynamo::{log, runtime};

use redynamo_allocator as _;

fn main() -> ExitCode {
    cli::secrets::hide();
    cli::BUILD_INFO.install();
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let said = OnceCell::new();
    let from_stdin = || {
        let mut bytes = Vec::new();
        stdin().read_to_end(&mut bytes)?;
        Ok(said.get_or_init(|| config::decode(&bytes)).clone())
    };
    match cli::read(
        std::env::args_os(),
        Surroundings {
            environment,
            stdin: &from_stdin,
        },
    ) {
        Ok(Invocation::Serve(settings)) => serve(settings, said.get().map_or("", String::as_str)),
        Ok(Invocation::Check(settings)) => check(&settings),
        Ok(Invocation::Local(plan)) => ended(cli::local::run_until_signal(&plan)),
        Ok(Invocation::Export(export, entrance)) => ended(export.run(&entrance)),
        Ok(Invocation::Downgrade(dir)) => ended(cli::downgrade::run(&dir)),
        Ok(Invocation::Ping(entrance)) => ping(&entrance),
        Ok(Invocation::Wait(entrance, timeout)) => ended(cli::ping::wait(&entrance, timeout)),
        Ok(Invocation::Import(import, entrance)) => ended(import.run(entrance)),
        Ok(Invocation::Show(view, entrance)) => cli::show(view, &entrance),
        Ok(Invocation::Explain(text)) => {
            // A reader that closes the pipe early is not an error.
            let _ = stdout().write_all(text.as_bytes());
            ExitCode::SUCCESS
        }
        Ok(Invocation::Order(order, entrance)) => order.run(&entrance),
        Err(refusal) => refusal.report(),
    }
}

/// Runs a node. `said` is the configuration text read from standard input.
fn serve(settings: Settings, said: &str) -> ExitCode {
    let settings = Arc::new(settings);
    let config = settings.config().clone();
    if let Some(begun) = cli::background::begin(&config, std::env::args_os().skip(1), said) {
        return ended(begun);
    }
    match log::start(&config) {
        Ok(handle) => settings.watch(move |config| handle.set_level(config.log_level)),
        Err(error) => return ended(Err(error)),
    }
    let result = runtime::run_node(settings, cli::import::load_at_start);
    // Write the fatal error to the log file too, if there is one, since operators will look for it there.
    if let (Err(error), Some(_)) = (&result, &config.log_file) {
        tracing::error!("{error}");
    }
    ended(result)
}

fn check(settings: &Settings) -> ExitCode {
    if let Err(why) = Tls::default().configure(&settings.config().tls) {
        return ended(Err(format!("Failed to configure TLS: {why}")));
    }
    settings.notes().iter().for_each(print_line);
    settings
        .config()
        .facts()
        .iter()
        .chain(&settings.config().doubts)
        .for_each(print_line);
    print_line("The configuration is valid");
    ExitCode::SUCCESS
}

fn ping(entrance: &Entrance) -> ExitCode {
    match cli::ping::ping(entrance, Duration::from_secs(2)) {
        Ok(answer) => {
            print_line(&answer);
            if cli::ping::is_serving(&answer) {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            }
        }
        Err(error) => ended(Err(format!(
            "{} does not answer: {error}",
            entrance.address
        ))),
    }
}

fn ended<E: std::fmt::Display>(result: Result<(), E>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprint_line(error);
            ExitCode::FAILURE
        }
    }
}
