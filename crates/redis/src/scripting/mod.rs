//! Lua scripts and functions. `lua` is the interpreter. `scripts` and `functions` implement the commands SCRIPT and FUNCTION.
//! `libraries` loads a function library by running its code.

pub(crate) mod functions;
pub(crate) mod libraries;
pub(crate) mod lua;
pub(crate) mod scripts;
