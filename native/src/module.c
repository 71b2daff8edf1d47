/* The entry point of `kvorum.native._native`. */
#include "native.h"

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
    if (module && (PyModule_AddFunctions(module, column_functions) < 0 ||
                   PyModule_AddType(module, &AcceleratedType) < 0 ||
                   PyModule_AddType(module, &FrameSumsType) < 0 ||
                   PyModule_AddType(module, &StreamType) < 0 ||
                   PyModule_AddType(module, &TlsContextType) < 0 ||
                   PyModule_AddStringConstant(module, "CRC_INSTRUCTIONS", instructions) < 0 ||
                   PyModule_AddStringConstant(module, "TLS_LIBRARY", tls_library()) < 0))
        Py_CLEAR(module);
#ifdef __linux__
    if (module &&
        (PyModule_AddType(module, &ChannelType) < 0 || PyModule_AddType(module, &ReactorType) < 0))
        Py_CLEAR(module);
#endif
    return module;
}
