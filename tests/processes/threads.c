// An LD_PRELOAD library with which pthread_create fails, as at a PID limit, while the file NO_THREADS_FILE exists.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*start)(void *), void *argument) {
    if (access(getenv("NO_THREADS_FILE"), F_OK) == 0) {
        return EAGAIN;
    }
    typeof(pthread_create) *create = dlsym(RTLD_NEXT, "pthread_create");
    return create(thread, attributes, start, argument);
}
