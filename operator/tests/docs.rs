//! Checks the manual against this package's binaries. With `UPDATE_DOCS=1`, the test rewrites its part of the page.

#[path = "../../tests/tests/docs/commands.rs"]
mod commands;
#[path = "../../tests/tests/docs/generated.rs"]
mod generated;

use commands::Reference;

#[test]
fn command_reference_matches_the_help() {
    let plugin = Reference::render(env!("CARGO_BIN_EXE_kubectl-quorate"), "kubectl quorate");
    let operator = Reference::render(env!("CARGO_BIN_EXE_quorate-operator"), "quorate-operator");
    generated::assert_generated("docs/commands.md", 2, &(plugin + &operator));
}
