"""Compare the proofs of two runs."""

from taskgraph.testing.proofs import Comparison, Proof, in_states, judge_end


def judge(reference: Proof, proof: Proof) -> tuple[Comparison, str]:
    """Compare a run with failures bit for bit with one without. Return the verdict and what is wrong."""
    verdict, why = judge_end(reference, proof)
    wrong = in_states(reference, proof).wrong if verdict is Comparison.RIGHT else ()
    return (Comparison.WRONG, wrong[0]) if wrong else (verdict, why)
