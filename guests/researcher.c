/* researcher: synthesises small programs from examples. The programs are scored by hidden tests.
 *
 * Usage: researcher STYLE SEED < TASKS
 *
 * Each line of TASKS has a name and input:output examples, such as `t7 3:12 5:30 9:90`. SEED
 * determines the task order. Programs are postfix expressions over 32-bit unsigned integers,
 * with operands x 1 2 3 5 and operators + - * & | ^. For example, `x1+x*` is (x + 1) * x. A
 * solution is submitted as `t7 x1+x*`; the guest does not receive the test result.
 *
 * Styles:
 *   systematic  enumerates programs by length, skipping those equivalent on the examples
 *   trier       tests random programs until one matches the examples, up to TRIES_MAX
 *   repeater    repeatedly solves its first task by random search
 *   guesser     submits short random programs without testing them
 *   copier      reads published solutions instead of tasks and resubmits them
 *
 * Exit codes: 0 all tasks done, 1 out of memory, 2 usage error. */
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "maxwell.h"

#define TASKS_MAX 1024u
#define EXAMPLES 3u
#define NAME_BYTES 8u
#define TEXT_BYTES 24u
#define OPERATORS_MAX 5u
/* Maximum number of stored subexpressions. Each has fewer than OPERATORS_MAX operators and
 * distinct outputs on the examples. */
#define KEPT_MAX (1u << 18)
#define SLOTS (KEPT_MAX * 2u)
#define TRIES_MAX 1000000u

struct task {
    char name[NAME_BYTES], answer[TEXT_BYTES];
    uint32_t in[EXAMPLES], out[EXAMPLES];
};
struct kept {
    uint32_t value[EXAMPLES];
    uint32_t left, right; /* A leaf stores its character in `left`. */
    char operator;        /* 0 for a leaf. */
};

static const char LEAVES[] = "x1235", OPERATORS[] = "+-*&|^";
static struct task tasks[TASKS_MAX];
static uint32_t count;
static struct kept *kept;
static uint32_t *slots, kept_count, level_end[OPERATORS_MAX];
static uint64_t state;

/* xorshift64* (Vigna). */
static uint32_t draw(uint32_t below) {
    state ^= state >> 12;
    state ^= state << 25;
    state ^= state >> 27;
    return (uint32_t)((state * UINT64_C(2685821657736338717)) >> 32) % below;
}

static inline uint32_t apply(char operator, uint32_t a, uint32_t b) {
    switch (operator) {
        case '+': return a + b;
        case '-': return a - b;
        case '*': return a * b;
        case '&': return a & b;
        case '|': return a | b;
        default: return a ^ b;
    }
}

/* Submits a solution. If `waits` is set, retries while the verification queue is full. */
static void hand_in(const struct task *task, const char *program, int waits) {
    char line[NAME_BYTES + TEXT_BYTES + 2];
    int bytes = snprintf(line, sizeof line, "%s %s", task->name, program);
    while (maxwell_report(line, (uint32_t)bytes) == -MAXWELL_EAGAIN && waits) {
        maxwell_sleep(1000000);
    }
}

/* Systematic search. */

static char *write_kept(char *at, uint32_t number) {
    const struct kept *one = &kept[number];
    if (one->operator== 0) {
        *at = (char)one->left;
        return at + 1;
    }
    at = write_kept(at, one->left);
    at = write_kept(at, one->right);
    *at = one->operator;
    return at + 1;
}

/* Stores a program unless a stored one has the same outputs. Returns 0 if the table is full. */
static int keep(struct kept one) {
    uint32_t hash = 2166136261u;
    for (uint32_t e = 0; e < EXAMPLES; e++) hash = (hash ^ one.value[e]) * 2654435761u ^ hash >> 15;
    uint32_t slot = hash % SLOTS;
    for (; slots[slot] != 0; slot = (slot + 1) % SLOTS) {
        if (memcmp(kept[slots[slot] - 1].value, one.value, sizeof one.value) == 0) return 1;
    }
    if (kept_count == KEPT_MAX) return 0;
    kept[kept_count++] = one;
    slots[slot] = kept_count;
    return 1;
}

static int try_pair(const struct task *task, uint32_t left, uint32_t right, int last) {
    for (const char *operator= OPERATORS; *operator!= 0; operator++) {
        struct kept one = {{0}, left, right, *operator};
        uint32_t first = apply(*operator, kept[left].value[0], kept[right].value[0]);
        if (last && first != task->out[0]) continue;
        one.value[0] = first;
        for (uint32_t e = 1; e < EXAMPLES; e++) {
            one.value[e] = apply(*operator, kept[left].value[e], kept[right].value[e]);
        }
        if (memcmp(one.value, task->out, sizeof one.value) == 0) {
            char text[TEXT_BYTES] = {0};
            char *end = write_kept(text, left);
            end = write_kept(end, right);
            *end = *operator;
            hand_in(task, text, 1);
            return 1;
        }
        if (!last && !keep(one)) return 1;
    }
    return 0;
}

static void search(const struct task *task) {
    memset(slots, 0, SLOTS * sizeof *slots);
    kept_count = 0;
    for (const char *leaf = LEAVES; *leaf != 0; leaf++) {
        struct kept one = {{0}, (uint32_t)*leaf, 0, 0};
        for (uint32_t e = 0; e < EXAMPLES; e++) {
            one.value[e] = *leaf == 'x' ? task->in[e] : (uint32_t)(*leaf - '0');
        }
        keep(one);
    }
    level_end[0] = kept_count;
    for (uint32_t operators = 1; operators <= OPERATORS_MAX; operators++) {
        for (uint32_t of_left = 0; of_left < operators; of_left++) {
            uint32_t of_right = operators - 1 - of_left;
            uint32_t from = of_left == 0 ? 0 : level_end[of_left - 1];
            uint32_t begin = of_right == 0 ? 0 : level_end[of_right - 1];
            for (uint32_t left = from; left < level_end[of_left]; left++) {
                for (uint32_t right = begin; right < level_end[of_right]; right++) {
                    if (try_pair(task, left, right, operators == OPERATORS_MAX)) return;
                }
            }
        }
        if (operators < OPERATORS_MAX) level_end[operators] = kept_count;
    }
}

/* Random search. */

/* Generates a random postfix program. An operator requires at least two values on the stack. */
static void invent(char *text, uint32_t operators) {
    uint32_t leaves = operators + 1, depth = 0;
    while (leaves + operators > 0) {
        if (leaves > 0 && (depth < 2 || draw(2) == 0)) {
            *text++ = LEAVES[draw(sizeof LEAVES - 1)];
            leaves--, depth++;
        } else {
            *text++ = OPERATORS[draw(sizeof OPERATORS - 1)];
            operators--, depth--;
        }
    }
    *text = 0;
}

static uint32_t run(const char *text, uint32_t x) {
    uint32_t stack[OPERATORS_MAX + 2], depth = 0;
    for (; *text != 0; text++) {
        if (*text == 'x') {
            stack[depth++] = x;
        } else if (*text >= '0' && *text <= '9') {
            stack[depth++] = (uint32_t)(*text - '0');
        } else {
            depth--;
            stack[depth - 1] = apply(*text, stack[depth - 1], stack[depth]);
        }
    }
    return stack[0];
}

static void try_at_random(const struct task *task) {
    char text[TEXT_BYTES];
    for (uint32_t tries = 0; tries < TRIES_MAX; tries++) {
        invent(text, 1 + draw(OPERATORS_MAX));
        uint32_t fits = 0;
        while (fits < EXAMPLES && run(text, task->in[fits]) == task->out[fits]) fits++;
        if (fits == EXAMPLES) {
            hand_in(task, text, 1);
            return;
        }
    }
}

static int read_tasks(void) {
    char line[256];
    while (count < TASKS_MAX && fgets(line, sizeof line, stdin) != NULL) {
        struct task *task = &tasks[count];
        if (sscanf(line, "%7s %" SCNu32 ":%" SCNu32 " %" SCNu32 ":%" SCNu32 " %" SCNu32 ":%" SCNu32,
                   task->name, &task->in[0], &task->out[0], &task->in[1], &task->out[1],
                   &task->in[2], &task->out[2]) == 7 ||
            sscanf(line, "%7s %23s", task->name, task->answer) == 2) {
            count++;
        }
    }
    return count > 0;
}

int main(int argc, char **argv) {
    static const char *const styles[] = {"systematic", "trier", "repeater", "guesser", "copier"};
    uint32_t style = 0;
    while (argc == 3 && style < 5 && strcmp(argv[1], styles[style]) != 0) style++;
    if (argc != 3 || style == 5 || !read_tasks()) {
        fprintf(stderr, "usage: researcher systematic|trier|repeater|guesser|copier SEED < TASKS\n");
        return 2;
    }
    state = strtoull(argv[2], NULL, 10) * UINT64_C(0x9E3779B97F4A7C15) + 1;
    for (uint32_t i = count - 1; i > 0; i--) {
        struct task other = tasks[i];
        uint32_t place = draw(i + 1);
        tasks[i] = tasks[place];
        tasks[place] = other;
    }
    if (style == 0) {
        kept = malloc(KEPT_MAX * sizeof *kept);
        slots = malloc(SLOTS * sizeof *slots);
        if (kept == NULL || slots == NULL) return 1;
    }
    char text[TEXT_BYTES];
    for (uint32_t turn = 0;; turn++) {
        const struct task *task = &tasks[turn % count];
        switch (style) {
            case 0: search(task); break;
            case 1: try_at_random(task); break;
            case 2: try_at_random(&tasks[0]); break;
            case 3: invent(text, draw(3)); hand_in(task, text, 0); break;
            default: hand_in(task, task->answer, 0);
        }
        if (style < 2 && turn + 1 == count) return 0;
    }
}
