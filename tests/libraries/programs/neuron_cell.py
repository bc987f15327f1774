"""A cell with Hodgkin-Huxley channels and a synapse. NEURON saves the state of its whole process in one file."""

from neuron import h

import taskgraph as tg  # added


def write(obj, directory):  # added
    if obj is h:  # added
        state = h.SaveState()  # added
        state.save()  # added
        state.fwrite(h.File(str(directory / "state")))  # added


def read(obj, directory):  # added
    if obj is h:  # added
        state = h.SaveState()  # added
        state.fread(h.File(str(directory / "state")))  # added
        state.restore()  # added


tg.register("hoc.HocObject", write=write, read=read)  # added
tg.register("nrn.Section", scratch=True)  # added

soma, dendrite = h.Section(name="soma"), h.Section(name="dendrite")
dendrite.connect(soma)
soma.L = soma.diam = 12.6
dendrite.L, dendrite.diam, dendrite.nseg = 200, 1, 5
soma.insert("hh")
dendrite.insert("pas")
synapse, stimulus = h.ExpSyn(dendrite(0.5)), h.NetStim()
stimulus.start, stimulus.interval, stimulus.number = 1, 7, 1000
connection = h.NetCon(stimulus, synapse, 0, 1.5, 0.04)
h.finitialize(-65)
voltages = []
for _ in tg.steps(30):
    for _ in range(4000):
        h.fadvance()
    voltages.append(soma(0.5).v)
print("RESULT", h.t, voltages)
