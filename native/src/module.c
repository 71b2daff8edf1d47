/* The entry point of `kvorum.native._native`. */
#include "native.h"

static PyObject *thread_time_ns(PyObject *module, PyObject *unused) {
    long long used_ns;
    Py_BEGIN_ALLOW_THREADS
    used_ns = thread_cpu_ns();
    Py_END_ALLOW_THREADS
    return PyLong_FromLongLong(used_ns);
}

static PyObject *set_background_receives(PyObject *module, PyObject *enabled) {
    background_receives = enabled == Py_True;
    Py_RETURN_NONE;
}

static PyMethodDef functions[] = {
    {"thread_time_ns", thread_time_ns, METH_NOARGS, NULL},
    {"set_background_receives", set_background_receives, METH_O, NULL},
    {0},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "kvorum.native._native",
    .m_size = -1,
    .m_methods = plane_functions,
};

PyMODINIT_FUNC PyInit__native(void) {
    const char *instructions = crc32c_init();
    if (!instructions)
        return PyErr_Format(PyExc_ImportError, "this CPU has no CRC-32C instruction");
    PyObject *module = PyModule_Create(&definition);
    if (module && (PyModule_AddFunctions(module, functions) < 0 ||
                   PyModule_AddType(module, &AcceleratedType) < 0 ||
                   PyModule_AddType(module, &FrameSumsType) < 0 ||
                   PyModule_AddType(module, &StreamType) < 0 ||
                   PyModule_AddType(module, &TlsContextType) < 0 ||
                   PyModule_AddStringConstant(module, "CRC_INSTRUCTIONS", instructions) < 0 ||
                   PyModule_AddStringConstant(module, "TLS_LIBRARY", tls_library()) < 0))
        Py_CLEAR(module);
    return module;
}
