//! `kubectl quorate`. The library has the commands, so that they read the kinds by the operator's types.

fn main() -> std::process::ExitCode {
    quorate_operator::run_plugin()
}
