//! Lua scripts and functions: the interpreter, and the commands that store scripts and function libraries.

pub(crate) mod functions;
mod libraries;
pub(crate) mod lua;
pub(crate) mod scripts;
