/* A stand-in for libcuda.so.1 that runs no kernel. It drives the first card of nvml_library.c,
 * whose directory is CARD. A launch takes 20 ms and adds 4 J to the counter, but not to the power. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef unsigned long long u64;
#define HANDLE 0x123456789abcULL /* does not survive truncation to an int */

static void use(u64 millijoules) {
    u64 power, energy, since;
    FILE *out = fopen(CARD "/meter.cuda", "w"), *in = fopen(CARD "/meter", "r");
    if (!out || fscanf(in, "%llu %llu %llu", &power, &energy, &since) != 3) abort();
    fprintf(out, "%llu %llu %llu", power, energy + millijoules, since);
    fclose(in);
    fclose(out);
    rename(CARD "/meter.cuda", CARD "/meter");
}

int cuInit(unsigned flags) { return access(CARD "/no_cuda", F_OK) ? 0 : 304; }
int cuGetErrorName(int status, const char **out) { *out = "CUDA_ERROR_OPERATING_SYSTEM"; return 0; }
int cuDeviceGetCount(int *out) { *out = 1; return 0; }
int cuDeviceGet(int *out, int index) { *out = index; return 0; }
int cuDeviceGetUuid(char *out, int device) { memcpy(out, (char[]){UUID}, 16); return 0; }
int cuDeviceGetAttribute(int *out, int attribute, int device) { *out = 4; return attribute != 16; }
int cuCtxSetCurrent(u64 context) { return context != HANDLE; }
int cuModuleLoadData(u64 *out, const char *ptx) { *out = HANDLE; return !strstr(ptx, ".entry burn"); }
int cuModuleGetFunction(u64 *out, u64 module, const char *name) { *out = module; return strcmp(name, "burn"); }
int cuMemAlloc_v2(u64 *out, size_t size) { *out = HANDLE; return 0; }
int cuCtxSynchronize(void) { usleep(20000); use(4000); return 0; }

int cuDevicePrimaryCtxRetain(u64 *out, int device) {
    *out = HANDLE;
    return 0;
}

int cuLaunchKernel(u64 function, unsigned gx, unsigned gy, unsigned gz, unsigned bx, unsigned by,
                   unsigned bz, unsigned shared, void *stream, void **parameters, void **extra) {
    return function != HANDLE || stream || extra || *(u64 *)parameters[0] != HANDLE;
}
