//! Fails a test if one of its nodes has panicked. A panic ends only its own task, so the test might not notice it otherwise.

use std::sync::{Mutex, Once, PoisonError};
use std::thread;

/// The name of the thread, and the message, of each panic in this process.
static PANICS: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());

/// Panics when it is dropped, if there has been a panic since its creation.
pub struct PanicCheck {
    earlier_panics: usize,
}

impl PanicCheck {
    pub fn start() -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous_hook = std::panic::take_hook();
            std::panic::set_hook(Box::new(move |panic| {
                PANICS.lock().unwrap_or_else(PoisonError::into_inner).push((thread_name(), panic.to_string()));
                previous_hook(panic);
            }));
        });
        Self { earlier_panics: panics().len() }
    }
}

impl Drop for PanicCheck {
    fn drop(&mut self) {
        // `cargo test` runs all tests in one process, each on a thread that has the test's path as its name.
        let is_other_test = |name: &String| name.contains("::") && *name != thread_name();
        let own = panics().into_iter().skip(self.earlier_panics).find(|(name, _)| !is_other_test(name));
        if let Some((_, message)) = own.filter(|_| !thread::panicking()) {
            panic!("a node has {message}");
        }
    }
}

fn panics() -> Vec<(String, String)> {
    PANICS.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

fn thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

#[tokio::test]
#[should_panic(expected = "a node has panicked")]
async fn panic_of_a_task_fails_the_test() {
    let _check = PanicCheck::start();
    let _ = tokio::spawn(async { panic!("deliberately") }).await;
}
