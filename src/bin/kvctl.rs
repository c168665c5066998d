//! kvctl: the command-line client of distribKV. Its code is a library, which compiles beside the server.

fn main() -> std::process::ExitCode {
    distribkv_kvctl::main(distribkv_version::with_commit!())
}
