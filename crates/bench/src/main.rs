//! `make bench` and `make scale`: compare metastore and etcd side by side on this machine.

mod compare;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    let options = compare::Options::parse();
    let print = |section: &str| println!("{section}\n");
    match compare::janitor::start().and_then(|()| compare::run(&options, print)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(compare::Stop::NotRun(why)) => {
            println!("NOT RUN: {why}");
            ExitCode::from(77)
        }
        Err(compare::Stop::Failed(why)) => {
            println!("FAILED: {why}");
            ExitCode::FAILURE
        }
    }
}
