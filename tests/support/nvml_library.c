/* A stand-in for libnvidia-ml.so.1. Each value is a file in $TEST_NVML_DIR/<card>; see nvml.py.
 * A missing file means "not supported". With -DMINIMAL, the optional functions are left out. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

typedef unsigned long long u64;
typedef uintptr_t device; /* the index plus one; zero is the driver */
typedef struct { unsigned pid; u64 memory; unsigned gpu_instance, compute_instance; } process;
typedef struct { unsigned id, scope; int64_t stamp, latency; unsigned type, status; u64 value; } field;
typedef struct { unsigned pid; u64 stamp; unsigned percent[4]; } activity;
enum { OK = 0, NOT_SUPPORTED = 3, TOO_SMALL = 7, LOST = 15, POWER_INSTANT = 186, MAX_PIDS = 64 };

static FILE *open_value(device card, const char *name) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%u/%s", getenv("TEST_NVML_DIR"), (unsigned)card, name);
    return fopen(path, "r");
}

static unsigned numbers(device card, const char *name, u64 *out, unsigned room) {
    unsigned count = 0;
    FILE *file = open_value(card, name);
    if (!file) return 0;
    while (count < room && fscanf(file, "%llu", out + count) == 1) count++;
    fclose(file);
    return count;
}

static int number(device card, const char *name, unsigned *out) {
    u64 value = 0;
    int status = numbers(card, name, &value, 1) ? OK : NOT_SUPPORTED;
    *out = value;
    return status;
}

static unsigned flag(device card, const char *name) {
    unsigned value;
    number(card, name, &value);
    return value;
}

static int text(device card, const char *name, char *out, unsigned size) {
    FILE *file = open_value(card, name);
    if (!file) return NOT_SUPPORTED;
    out[fread(out, 1, size - 1, file)] = 0;
    fclose(file);
    return OK;
}

/* A hung call never returns, so only a new process can recover. */
static void hang_if_asked(device card) {
    if (flag(card, "hung")) for (;;) pause();
}

int nvmlInitWithFlags(unsigned flags) { hang_if_asked(0); return flag(0, "status"); }
int nvmlDeviceGetCount_v2(unsigned *out) { return number(0, "count", out); }
int nvmlDeviceGetHandleByIndex_v2(unsigned index, device *out) { *out = index + 1; return OK; }
int nvmlDeviceGetUUID(device card, char *out, unsigned size) { return text(card, "uuid", out, size); }

/* As in NVIDIA's mock, this call still succeeds on a lost card. */
int nvmlDeviceGetTotalEnergyConsumption(device card, u64 *out) {
    u64 state[3]; /* milliwatts, millijoules, and the time of that count in microseconds */
    struct timespec now;
    hang_if_asked(card);
    if (!flag(card, "counter") || numbers(card, "meter", state, 3) != 3) return NOT_SUPPORTED;
    clock_gettime(CLOCK_MONOTONIC, &now);
    u64 elapsed_us = now.tv_sec * 1000000ULL + now.tv_nsec / 1000 - state[2];
    *out = state[1] + state[0] * elapsed_us / 1000000;
    /* Each read loses the energy of 90 % of the time since the previous one, up to poll_loss_ms. */
    static __thread u64 previous_us, lost_mj; /* each card has a thread */
    u64 now_us = state[2] + elapsed_us, loss_us = flag(card, "poll_loss_ms") * 1000ULL;
    u64 gap_us = previous_us ? (now_us - previous_us) * 9 / 10 : 0;
    lost_mj += state[0] * (gap_us < loss_us ? gap_us : loss_us) / 1000000;
    previous_us = now_us;
    *out -= lost_mj;
    return OK;
}

#ifndef MINIMAL
static int power(device card, const char *source, unsigned *out) {
    if (flag(card, "lost")) return LOST;
    if (!flag(card, source)) return NOT_SUPPORTED;
    return number(card, "reported_mw", out) == OK ? OK : number(card, "meter", out);
}

static int processes(device card, const char *name, unsigned *size, process *out) {
    u64 pids[MAX_PIDS];
    unsigned room = *size;
    *size = numbers(card, name, pids, MAX_PIDS);
    if (*size > room) return TOO_SMALL;
    for (unsigned i = 0; i < *size; i++) out[i] = (process){.pid = pids[i]};
    return OK;
}

int nvmlShutdown(void) { return OK; }
int nvmlSystemGetDriverVersion(char *out, unsigned size) { return text(0, "version", out, size); }
int nvmlDeviceGetName(device card, char *out, unsigned size) { return text(card, "name", out, size); }
int nvmlDeviceGetMinorNumber(device card, unsigned *out) { return number(card, "minor", out); }
int nvmlDeviceGetEnforcedPowerLimit(device card, unsigned *out) { return number(card, "limit_mw", out); }
int nvmlDeviceGetMigMode(device card, unsigned *out, unsigned *next) { return number(card, "mig", out); }
int nvmlDeviceGetUtilizationRates(device card, unsigned *out) { return number(card, "utilisation", out); }
int nvmlDeviceGetPowerUsage(device card, unsigned *out) { return power(card, "power_usage", out); }

int nvmlDeviceGetFieldValues(device card, int count, field *out) {
    for (int i = 0; i < count; i++) {
        unsigned value = 0;
        out[i].status = out[i].id == POWER_INSTANT ? power(card, "instant_power", &value) : NOT_SUPPORTED;
        out[i].type = 1;
        out[i].value = value;
    }
    return OK;
}

int nvmlDeviceGetComputeRunningProcesses_v3(device card, unsigned *size, process *out) {
    return processes(card, "pids", size, out);
}

int nvmlDeviceGetMPSComputeRunningProcesses_v3(device card, unsigned *size, process *out) {
    return processes(card, "mps_pids", size, out);
}

int nvmlDeviceGetProcessUtilization(device card, activity *out, unsigned *size, u64 since) {
    unsigned pid;
    if (number(card, "active_pid", &pid)) return NOT_SUPPORTED;
    *size = 1;
    if (!out) return TOO_SMALL;
    *out = (activity){.pid = pid, .stamp = since + 1};
    return OK;
}
#endif
