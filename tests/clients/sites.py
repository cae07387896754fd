"""BullMQ runs through ten moves of the home between two sites 80 ms apart, kills at both and a cut link: `sites.py NODE BINARY`."""

import contextlib
import subprocess
import sys
import time

from checks import check, equal, say
from wan import CONNECTED, linked_sites, order

NODE, BINARY = sys.argv[1:]


def restart(node):
    node.kill()
    time.sleep(1)
    node.start()
    order(BINARY, node, "wait")


def run_queue():
    with contextlib.ExitStack() as stack:
        home, follower = linked_sites(stack, BINARY)
        sentinels = [str(node.port + 3) for node in home + follower]
        program = stack.enter_context(
            subprocess.Popen([NODE, "sites.mjs", *sentinels], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        stack.callback(program.kill)

        def ask(line):
            print(line, file=program.stdin, flush=True)
            return list(map(int, program.stdout.readline().split()))

        pauses = []
        for move in range(10):
            if move in (2, 3, 6, 7):
                restart((home, follower)[move % 2][move // 6])
            if move == 5:
                CONNECTED.clear()
                time.sleep(5)
                CONNECTED.set()
            time.sleep(1)
            ask("pause")
            order(BINARY, follower[move % 3], "link", "home")
            time.sleep(0.5)
            pauses += ask("pause")
            home, follower = follower, home
        added, *lost_and_repeated = ask("end")
        say(f"{added} jobs; the longest pause of each move, in ms: {pauses}")
        equal(lost_and_repeated, [0, 0])
        assert added > 100 and len(pauses) == 10


check("BullMQ loses and repeats no job", run_queue)
