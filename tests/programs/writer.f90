! Units that stay open and are never flushed: formatted with the default status, appended to, and unformatted.
module writer
  use iso_c_binding
  implicit none
  integer :: appended
contains
  subroutine open_files() bind(c)
    open (10, file="log.out")
    open (newunit=appended, file="appended.out", position="append")
    open (11, file="records.out", form="unformatted", status="replace")
  end subroutine

  subroutine write_step(step) bind(c)
    integer(c_int), value :: step
    integer :: i
    write (10, *) step, repeat(".", merge(9000, 1, mod(step, 3) == 2))
    write (appended, *) step
    write (11) (step + i, i=1, 50000)
  end subroutine

  subroutine close_files() bind(c)
    close (10)
    close (appended)
    close (11)
  end subroutine
end module
