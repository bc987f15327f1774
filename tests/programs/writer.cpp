// Streams of C++ and C that stay open and are never flushed. The latter has a count in its header, as a DCD file has.
#include <cstdio>
#include <fstream>
#include <string>

static std::ofstream log_file;
static FILE *frames;

extern "C" void open_files() {
    log_file.open("log.out");
    log_file << "a header\n";
    frames = fopen("frames.out", "w+");
    fprintf(frames, "%4d\n", 0);
}

extern "C" void write_step(int step) {
    int count = 0;
    log_file << step << std::string(step % 3 == 2 ? 9000 : 1, '.') << "\n";
    rewind(frames);
    if (fscanf(frames, "%4d", &count) != 1) return;
    rewind(frames);
    fprintf(frames, "%4d\n", count + 1);
    fseek(frames, 0, SEEK_END);
    fprintf(frames, "frame %d\n", step);
}

extern "C" void close_files() {
    log_file.close();
    fclose(frames);
}
